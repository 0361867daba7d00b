//! `--all` and `--tag`.

use blixard_client::failure::Failure;
use blixard_client::json::{self, Object};
use blixard_ninep::client::Client;
use clap::Args;

#[derive(Debug, Clone, Default, Args)]
pub struct Group {
    /// All VMs that you own or share; for an admin, all in the cluster
    #[arg(long)]
    all: bool,
    /// Those of them with this tag; if it is repeated, those with every one
    #[arg(long, value_delimiter = ',')]
    tag: Vec<String>,
}

impl Group {
    pub(crate) fn is_given(&self) -> bool {
        self.all || !self.tag.is_empty()
    }

    /// The names or numbers of the group's VMs to which a command applies.
    pub(crate) async fn select(
        &self,
        client: &Client,
        applies: impl Fn(&Object) -> bool,
    ) -> Result<Vec<String>, Failure> {
        if !self.is_given() {
            return Ok(Vec::new());
        }
        let has_tags = |vm: &Object| self.tag.iter().all(|tag| vm.words("spec/tags").contains(&tag.as_str()));
        let tagged = usable(client, |vm| has_tags(&vm).then(|| applies(&vm).then(|| vm.label()))).await?;
        if tagged.is_empty() && !self.tag.is_empty() {
            return Err(Failure::Vm(format!("none of your VMs has tags={}; see 'blixard list'", self.tag.join(","))));
        }
        Ok(tagged.into_iter().flatten().collect())
    }
}

/// Maps the VMs that the user may start and enter.
pub(crate) async fn usable<T>(client: &Client, mut map: impl FnMut(Object) -> Option<T>) -> Result<Vec<T>, Failure> {
    let me = Object::read_lines(client, "me").await?;
    let user = me.get("user");
    let is_usable =
        |vm: &Object| me.get("role") == "admin" || vm.get("owner") == user || vm.words("spec/users").contains(&user);
    json::filter_map(client, "vms", |vm| {
        Some(vm).filter(|vm| is_usable(vm) && vm.get("state") != "deleting").and_then(&mut map)
    })
    .await
}
