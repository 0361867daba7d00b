//! `--all` and `--tag`.

use blixard_client::Cluster;
use blixard_client::view::{self, Role, VmState};
use blixard_command::consent;
use blixard_command::failure::Failure;
use clap::Args;
use std::collections::BTreeSet;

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

    /// Maps the group's VMs. `pick` returns None for one to which the command does not apply.
    pub(crate) async fn select<T>(
        &self,
        client: &Cluster,
        pick: impl Fn(&view::Vm) -> Option<T>,
    ) -> Result<Vec<T>, Failure> {
        if !self.is_given() {
            return Ok(Vec::new());
        }
        let me = client.me().await?;
        let is_member =
            |vm: &view::Vm| is_usable(vm, &me) && self.tag.iter().all(|tag| vm.spec.tags().contains(&tag.as_str()));
        let (mut has_members, mut other_owners) = (false, BTreeSet::new());
        let pick_member = |vm: view::Vm| {
            if !is_member(&vm) {
                return None;
            }
            has_members = true;
            let picked = pick(&vm)?;
            if !is_own_or_shared(&vm, &me) {
                other_owners.insert(vm.owner);
            }
            Some(picked)
        };
        let picked = client.filter_map("vms", pick_member).await?;
        if !has_members && !self.tag.is_empty() {
            return Err(Failure::Vm(format!("none of your VMs has tags={}; see 'blixard list'", self.tag.join(","))));
        }
        if !other_owners.is_empty() {
            let owners = Vec::from_iter(other_owners).join(", ");
            consent::add_loss(format!("for an admin, --all and --tag include the VMs of other users: {owners}"));
        }
        Ok(picked)
    }
}

/// Whether the user may start and enter it.
pub(crate) fn is_usable(vm: &view::Vm, me: &view::Me) -> bool {
    let is_permitted = me.role == Role::Admin || is_own_or_shared(vm, me);
    is_permitted && vm.state != VmState::Deleting
}

fn is_own_or_shared(vm: &view::Vm, me: &view::Me) -> bool {
    vm.owner == me.user || vm.spec.users().contains(&me.user.as_str())
}
