//! A command's use of the mounts of a [holder](super::holder), which it finds or starts.

use super::export::Export;
use super::holder::{Answer, Connection, Order};
use blixard_client::{Cluster, view};
use blixard_command::failure::Failure;
use blixard_command::output::warn;
use sha2::{Digest, Sha256};
use std::io;
use std::os::fd::OwnedFd;
use std::process::{ExitCode, Stdio};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::timeout;

/// An attempt fails if a holder is just starting or ending. After these, the command takes a mount of its own.
const JOIN_ATTEMPTS: usize = 5;
/// The holder has shorter deadlines of its own, except for waking the VM.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15 * 60);

pub(crate) struct Membership {
    holder: Connection,
    /// The number of the session whose namespace has the mounts.
    pub(crate) session: String,
}

impl Membership {
    /// `program` is the command line of this program for the same cluster.
    pub(crate) async fn join(
        client: &Cluster,
        program: &[String],
        vm: &view::Vm,
        exports: &[Export],
    ) -> Result<Membership, Failure> {
        let me = client.me().await?;
        let address = address(&me.user, vm, exports).map_err(Failure::Runtime)?;
        let mut order = Order { vm: vm.id.to_string(), exports: exports.to_vec(), address: Some(address) };
        for attempt in 0..=JOIN_ATTEMPTS {
            // A running holder would wait for a paused guest, where a new one gets the node's refusal.
            if attempt == JOIN_ATTEMPTS || vm.state == view::VmState::Paused {
                order.address = None;
            }
            let not_started = |error| Failure::GuestAccess(format!("cannot start the process for the share: {error}"));
            let mut holder = find_or_start_holder(program, &order).await.map_err(not_started)?;
            match timeout(ANSWER_TIMEOUT, holder.receive()).await {
                Ok(Some(Answer::Joined { session, warnings })) => {
                    warnings.into_iter().for_each(warn);
                    return Ok(Membership { holder, session });
                }
                Ok(None) => {}
                other => return Err(failure_of(other.unwrap_or(None))),
            }
        }
        Err(failure_of(None))
    }

    /// Leaves when `work` has ended, also with a failure.
    pub(crate) async fn keep_during(
        mut self,
        work: impl Future<Output = Result<ExitCode, Failure>>,
    ) -> Result<ExitCode, Failure> {
        let outcome = tokio::select! {
            biased;
            outcome = work => outcome,
            answer = self.holder.receive() => return Err(failure_of(answer)),
        };
        let _has_answered_already = self.holder.end_output().await;
        match timeout(ANSWER_TIMEOUT, self.holder.receive()).await.unwrap_or(None) {
            Some(Answer::Left) => outcome,
            // The command has failed too, and its own status says more.
            Some(Answer::Incomplete(files)) if outcome.as_ref().is_ok_and(|status| *status != ExitCode::SUCCESS) => {
                warn(files);
                outcome
            }
            other => outcome.and(Err(failure_of(other))),
        }
    }
}

/// The name of an abstract socket, which goes with its process.
fn address(user: &str, vm: &view::Vm, exports: &[Export]) -> io::Result<String> {
    let mut inodes = Vec::new();
    for export in exports {
        inodes.push(export.inode()?);
    }
    // The time of its creation tells a VM from one with the same number in another cluster.
    let key = (rustix::process::geteuid().as_raw(), user, vm.id.to_string(), &vm.created, exports, inodes);
    Ok(format!("\0blixard-share-1-{}", blixard_text::hex(Sha256::digest(serde_json::to_vec(&key)?))))
}

async fn find_or_start_holder(program: &[String], order: &Order) -> io::Result<Connection> {
    if let Some(address) = &order.address
        && let Ok(holder) = UnixStream::connect(address).await.and_then(Connection::with_same_user)
    {
        return Ok(holder);
    }
    let (path, options) = program.split_first().ok_or(io::ErrorKind::NotFound)?;
    let (near, far) = UnixStream::pair()?;
    // It must not keep a pipe open whose reader waits for this command's end.
    Command::new(path)
        .arg("hold-share")
        .args(options)
        .stdin(OwnedFd::from(far.into_std()?))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    let mut holder = Connection::with_same_user(near)?;
    holder.send(order).await?;
    Ok(holder)
}

fn failure_of(answer: Option<Answer>) -> Failure {
    Failure::GuestAccess(match answer {
        Some(Answer::Failed(reason) | Answer::Incomplete(reason)) => reason,
        _ => "the share has failed: its process, 'blixard hold-share', was killed or does not answer".to_owned(),
    })
}
