//! The network namespace of a job with `egress=`. Its only device is loopback, and its only way out is its entrance.

use super::entrance::{Entrance, REFUSALS};
use super::links::{self, failed};
use crate::{HostError, command};
use blixard_util::address::STAND_IN_V4;
use blixard_util::task::TaskKind;
use nix::sched::{CloneFlags, setns, unshare};
use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

static SETUP: TaskKind = TaskKind::new("job-network");

/// The namespace's own address. A resolver asks for no IPv4 address unless there is one besides 127.0.0.1.
pub const JOB_RESOLVER: IpAddr = IpAddr::V4(STAND_IN_V4.0);
/// A job cannot bind this port, so it is still free for the next run of the daemon.
const ENTRANCE: SocketAddr = SocketAddr::new(JOB_RESOLVER, 53);
const LOOPBACK_INDEX: u32 = 1;

pub struct JobNetwork {
    namespace: File,
    pub entrance: Arc<Entrance>,
}

impl JobNetwork {
    pub async fn create() -> Result<JobNetwork, HostError> {
        JobNetwork::open(|| {
            unshare(CloneFlags::CLONE_NEWNET).map_err(io::Error::from).map_err(failed("create a network namespace"))?;
            links::set_up("lo", None)?;
            links::replace_address(LOOPBACK_INDEX, JOB_RESOLVER.into())?;
            links::add_default_route(LOOPBACK_INDEX)?;
            let [query_refusal, syn_refusal] = REFUSALS;
            let rules = format!(
                "add table ip job; add chain ip job out {{ type nat hook output priority 0; }}; \
                 add rule ip job out ip daddr {{ 127.0.0.0/8, {JOB_RESOLVER} }} accept; \
                 add rule ip job out meta l4proto tcp dnat to {ENTRANCE}; \
                 add rule ip job out udp dport 53 dnat to {ENTRANCE}; \
                 add chain ip job refusals {{ type filter hook output priority 0; }}; \
                 add rule ip job refusals ct status dnat {query_refusal} drop; \
                 add rule ip job refusals ct status dnat {syn_refusal} drop"
            );
            Handle::current().block_on(command::run("nft", &[&rules])).map(drop)
        })
        .await
    }

    /// That of a job which an earlier run of the daemon has started.
    pub async fn of_process(pid: u32) -> Result<JobNetwork, HostError> {
        JobNetwork::open(move || {
            let entered =
                File::open(format!("/proc/{pid}/ns/net")).and_then(|file| Ok(setns(file, CloneFlags::CLONE_NEWNET)?));
            entered.map_err(failed("enter the job's network namespace"))
        })
        .await
    }

    /// `enter` gets a thread of its own, which never returns to the host's namespace.
    async fn open(enter: impl FnOnce() -> Result<(), HostError> + Send + 'static) -> Result<JobNetwork, HostError> {
        let (sender, opened) = oneshot::channel();
        let runtime = Handle::current();
        let work = move || {
            let _context = runtime.enter();
            drop(
                sender.send(enter().and_then(|()| JobNetwork::of_this_thread().map_err(failed("listen for the job")))),
            );
        };
        SETUP.thread(work).map_err(failed("start a thread"))?;
        opened.await.map_err(|_| HostError("cannot prepare the job's network".to_owned()))?
    }

    fn of_this_thread() -> io::Result<JobNetwork> {
        let entrance = Arc::new(Entrance::open(ENTRANCE, 0)?);
        Ok(JobNetwork { namespace: File::open("/proc/thread-self/ns/net")?, entrance })
    }

    /// A path by which root can open the namespace while this value lives, and the inode to expect there.
    pub fn locator(&self) -> io::Result<(PathBuf, u64)> {
        let path = std::fs::canonicalize("/proc/self")?.join(format!("fd/{}", self.namespace.as_raw_fd()));
        Ok((path, self.namespace.metadata()?.ino()))
    }
}
