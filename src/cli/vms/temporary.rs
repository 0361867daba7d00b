//! A VM for one command. It has an `expires=` that the client renews, so it goes even if the client is killed.

use super::wait::{self, Deadline};
use blixard_client::internal::line;
use blixard_client::{Cluster, view};
use blixard_command::failure::{Failure, explained};
use blixard_command::output::warn;
use blixard_command::write;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// It outlasts a change of the leader, and several missed renewals.
const LIFETIME: &str = "expires=2m";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30);
const START_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const DELETE_TIMEOUT: Duration = Duration::from_secs(30);
/// An image's own command, such as Python's prompt, would exit and stop the VM.
pub(crate) const IDLE_COMMAND: &str = "cmd=exec /.blixard/sleep 2147483647";

pub(crate) enum Source<'a> {
    Image(&'a str),
    Fork(&'a str),
}

pub(crate) struct TemporaryVm<'a> {
    client: &'a Cluster,
    pub(crate) id: String,
}

impl<'a> TemporaryVm<'a> {
    pub(crate) async fn create(
        client: &'a Cluster,
        source: Source<'_>,
        attrs: &[String],
    ) -> Result<TemporaryVm<'a>, Failure> {
        let has =
            |keys: &[&str]| attrs.iter().any(|word| word.split_once('=').is_some_and(|(key, _)| keys.contains(&key)));
        // With `id=`, the VM that is deleted at the end could be an older one.
        if has(&["expires", "expire-volumes", "protect", "id"]) {
            return Err(Failure::InvalidArguments(
                "the VM ends with the command, so it takes no expires=, protect= or id=",
            ));
        }
        let mut words = [attrs, &[LIFETIME.to_owned(), "expire-volumes=yes".to_owned()]].concat();
        match source {
            Source::Fork(snapshot) => words.push(format!("fork={snapshot}")),
            Source::Image(name) => {
                words.push(format!("image={name}"));
                let image: view::Image = client.find(&format!("images/{name}")).await?.unwrap_or_default();
                if image.format.as_deref() == Some("oci") && !has(&["cmd", "argv", "entrypoint"]) {
                    words.push(IDLE_COMMAND.to_owned());
                }
            }
        }
        Ok(TemporaryVm { client, id: write::create(client, "vms", &line("", &words)).await? })
    }

    pub(crate) async fn start(&self) -> Result<(), Failure> {
        let vm = self.client.vm(&self.id);
        write::submit_to_vm(self.client, &vm, "start").await?;
        wait::ready(self.client, &vm, Deadline::after(Some(START_TIMEOUT))).await.map(drop)
    }

    /// Deletes the VM when `work` has ended.
    pub(crate) async fn keep_during<T>(&self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        let vm = self.client.vm(&self.id);
        let renew = async {
            loop {
                sleep(RENEWAL_INTERVAL).await;
                let _repeated = vm.set(&[LIFETIME]).await;
            }
        };
        let outcome = tokio::select! {
            outcome = explained(self.client, work) => outcome,
            never = renew => never,
        };
        let expire = async {
            vm.set(&["expires=1ms"]).await?;
            vm.until_gone().await
        };
        if !matches!(timeout(DELETE_TIMEOUT, expire).await, Ok(Ok(()))) {
            warn(format!("VM {} could not be deleted now; it expires within two minutes", self.id));
        }
        outcome
    }
}
