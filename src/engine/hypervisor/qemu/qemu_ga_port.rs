//! The connection to qemu-guest-agent. It exists while the guest has the port open, which QEMU reports, also after it
//! has loaded a guest.

use super::files;
use super::guest_channel::GuestChannel;
use super::qmp::{self, Monitor, QmpEvent};
use super::sockets::{connect, open_run_dir};
use crate::HypervisorError;
use blixard_guest::client::GuestClient;
use blixard_guest::qemu_ga::QemuGa;
use blixard_util::task::{LinkedTask, TaskKind};
use std::convert::Infallible;
use std::future::pending;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

static QEMU_GA: TaskKind = TaskKind::new("qemu-ga");

const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long Blixard's own agent may answer later than qemu-guest-agent, if nothing shows that it is coming.
const OWN_AGENT_GRACE: Duration = Duration::from_secs(3);
/// The same while cloud-init runs, which starts that agent after it has waited for the network.
const CLOUD_INIT_GRACE: Duration = Duration::from_secs(300);

#[derive(Debug, Clone)]
struct Connection {
    agent: QemuGa,
    is_ready: bool,
}

#[derive(Debug)]
pub(super) struct QemuGaPort {
    current: watch::Receiver<Option<Connection>>,
    pub(super) task: LinkedTask,
}

impl QemuGaPort {
    pub(super) fn new(monitor: Arc<Monitor>, run_dir: &Path, channel: &GuestChannel) -> QemuGaPort {
        let (sender, current) = watch::channel(None);
        let follower = Follower {
            monitor,
            run_dir: run_dir.to_owned(),
            current: sender,
            own_agent: channel.connection(),
            resets: channel.reset_count(),
        };
        QemuGaPort { current, task: QEMU_GA.link(follower.run()) }
    }

    /// None unless the port is open.
    pub(super) fn current(&self) -> Option<QemuGa> {
        Some(self.current.borrow().as_ref()?.agent.clone())
    }

    pub(super) async fn connected(&self) -> QemuGa {
        self.wait_for(|_| true).await
    }

    pub(super) async fn ready(&self) {
        self.wait_for(|connection| connection.is_ready).await;
    }

    async fn wait_for(&self, is_wanted: fn(&Connection) -> bool) -> QemuGa {
        let mut current = self.current.clone();
        let found = current.wait_for(|now| now.as_ref().is_some_and(is_wanted)).await.ok().and_then(|now| now.clone());
        match found {
            Some(connection) => connection.agent,
            // The VM is exiting.
            None => pending().await,
        }
    }
}

enum Change {
    Port {
        is_open: bool,
    },
    Reset,
    /// The state of the port has to be queried.
    Unknown,
}

struct Follower {
    monitor: Arc<Monitor>,
    run_dir: PathBuf,
    current: watch::Sender<Option<Connection>>,
    own_agent: watch::Receiver<Option<Arc<GuestClient>>>,
    resets: watch::Sender<u32>,
}

impl Follower {
    async fn run(self) -> Result<(), String> {
        // Subscribe before querying, so that no change is missed.
        let mut events = self.monitor.events();
        let mut change = Change::Unknown;
        // An agent closes its port when the guest begins to reboot, long before the reset.
        let mut was_open_in_this_boot = false;
        loop {
            change = match change {
                Change::Unknown => match self.is_open().await {
                    Ok(is_open) => Change::Port { is_open },
                    Err(HypervisorError::Gone) => return Ok(()),
                    Err(_busy) => retry().await,
                },
                Change::Reset => {
                    if std::mem::take(&mut was_open_in_this_boot) {
                        self.resets.send_modify(|count| *count += 1);
                    }
                    Change::Port { is_open: false }
                }
                Change::Port { is_open: false } => next_change(&mut events, false).await,
                Change::Port { is_open: true } => {
                    was_open_in_this_boot = true;
                    let next = tokio::select! {
                        next = next_change(&mut events, true) => next,
                        next = self.serve() => next,
                    };
                    self.current.send_replace(None);
                    next
                }
            };
        }
    }

    async fn is_open(&self) -> Result<bool, HypervisorError> {
        let all = self.monitor.execute(qmp::QueryChardev {}).await?;
        Ok(all.iter().any(|chardev| chardev.label == files::QEMU_GA && chardev.frontend_open))
    }

    /// Returns when the connection has failed.
    async fn serve(&self) -> Change {
        match async { connect(&open_run_dir(&self.run_dir)?, files::QEMU_GA).await }.await {
            Ok(stream) => {
                let (agent, serving) = QemuGa::new(stream);
                self.current.send_replace(Some(Connection { agent: agent.clone(), is_ready: false }));
                tokio::select! {
                    () = serving => {}
                    never = self.announce(agent) => match never {},
                }
                self.current.send_replace(None);
            }
            Err(error) => blixard_util::debug!(%error, "cannot connect to qemu-guest-agent"),
        }
        retry().await
    }

    /// Marks the connection as ready, unless Blixard's own agent answers first.
    async fn announce(&self, agent: QemuGa) -> Infallible {
        let mut own_agent = self.own_agent.clone();
        let own_agent_answered = async { own_agent.wait_for(Option::is_some).await.is_ok() };
        let is_alone = tokio::select! {
            biased;
            _or_exited = own_agent_answered => false,
            () = await_turn(&agent) => true,
        };
        if is_alone {
            self.current.send_replace(Some(Connection { agent, is_ready: true }));
        }
        pending().await
    }
}

/// Waits until the agent has answered, and Blixard's own has had its time. A guest that became ready too early would
/// end `launch` before cloud-init has run.
async fn await_turn(agent: &QemuGa) {
    while agent.ping().await.is_err() {
        sleep(RETRY_DELAY).await;
    }
    sleep(OWN_AGENT_GRACE).await;
    let cloud_init = async {
        while agent.is_cloud_init_pending().await != Ok(false) {
            sleep(RETRY_DELAY).await;
        }
    };
    let _overdue = timeout(CLOUD_INIT_GRACE, cloud_init).await;
}

async fn retry() -> Change {
    sleep(RETRY_DELAY).await;
    Change::Unknown
}

async fn next_change(events: &mut broadcast::Receiver<QmpEvent>, was_open: bool) -> Change {
    loop {
        match events.recv().await {
            Ok(QmpEvent::PortChanged { is_open }) if is_open != was_open => return Change::Port { is_open },
            Ok(QmpEvent::GuestReset) => return Change::Reset,
            Ok(_) => {}
            Err(RecvError::Lagged(_)) => return Change::Unknown,
            Err(RecvError::Closed) => pending().await,
        }
    }
}
