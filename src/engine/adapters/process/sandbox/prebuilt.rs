//! What is made before there is a job for it: the root of which each job has a copy, and networks.
//!
//! Both are namespaces that the nursery holds open. A root is good until the host's mounts, or what was copied of its files, are others.
//!
//! A network costs the kernel more than a millisecond, so one that its job has left as it was is given to another job when all of the first
//! one's processes are gone. A job has no right to change a network; what it can leave there are connections that the kernel still knows, and
//! for them it must have sent something, which the network's only device has counted.

use super::fork::{Forked, SingleThreaded, fork};
use super::network;
use super::rootfs;
use super::rootfs::{RootVersion, current_version};
use super::seccomp::SyscallFilter;
use crate::engine::adapters::process::plan;
use nix::sched::{CloneFlags, setns, unshare};
use rustix::process::{Pid, chroot, fchdir};
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::rc::Rc;

/// So many networks are known here at most, lent or not. When there are more jobs at once, the others make their own.
const NETWORKS_MAX: usize = 16;

/// What a shim is handed of it. What is not there it makes itself, or finds out why that can't be.
#[derive(Debug)]
pub(crate) struct Prebuilt {
    pub(crate) root: Option<Rc<OwnedFd>>,
    pub(crate) network: Option<OwnedFd>,
    /// The host's /proc, which is out of sight from the root.
    pub(crate) proc: Rc<File>,
    pub(crate) filter: Rc<SyscallFilter>,
}

/// What there is.
#[derive(Debug)]
pub(crate) struct NamespaceCache {
    host: HostNamespaces,
    root: Option<(Rc<OwnedFd>, RootVersion)>,
    networks: Vec<OwnedFd>,
    /// Those of shims that run.
    in_use: HashMap<Pid, OwnedFd>,
    proc: Rc<File>,
    filter: Rc<SyscallFilter>,
}

/// Where this process is at home.
#[derive(Debug)]
struct HostNamespaces {
    root: File,
    mounts: File,
    network: File,
    pid_namespace: File,
}

impl NamespaceCache {
    pub(crate) fn new() -> io::Result<NamespaceCache> {
        let pid_namespace = File::open("/proc/self/ns/pid")?;
        let host = HostNamespaces {
            root: plan::open("/".as_ref())?,
            mounts: open_mount_namespace()?,
            network: open_network_namespace()?,
            pid_namespace,
        };
        let (proc, filter) = (Rc::new(plan::open("/proc".as_ref())?), Rc::new(SyscallFilter::new()?));
        Ok(NamespaceCache { host, root: None, networks: Vec::new(), in_use: HashMap::new(), proc, filter })
    }

    /// For the next job.
    ///
    /// # Errors
    /// This process is not at home any more.
    pub(crate) fn take_prebuilt(&mut self) -> io::Result<Prebuilt> {
        let network = match self.networks.pop() {
            None if self.in_use.len() < NETWORKS_MAX => self.host.make_network()?.ok(),
            network => network,
        };
        let version = current_version();
        if self.root.as_ref().is_none_or(|(_, cached_version)| *cached_version != version) {
            self.root = self.host.make_root()?.ok().map(|root| (Rc::new(root), version));
        }
        let root = self.root.as_ref().map(|(root, _)| root.clone());
        Ok(Prebuilt { root, network, proc: self.proc.clone(), filter: self.filter.clone() })
    }

    /// Becomes two, of which the new one is the first process of a pid namespace.
    ///
    /// # Errors
    /// This process is not at home any more. Within: there is no other process.
    pub(crate) fn fork_as_init(&self, single_threaded: &SingleThreaded) -> io::Result<io::Result<Forked>> {
        let forked = unshare(CloneFlags::CLONE_NEWPID).map_err(io::Error::from).and_then(|()| fork(single_threaded));
        if !matches!(forked, Ok(Forked::Child)) {
            setns(&self.host.pid_namespace, CloneFlags::CLONE_NEWPID)?;
        }
        Ok(forked)
    }

    /// In a copy of this process, which has no use for it and ends without looking at it again. It is not freed: that would cost more, since a
    /// copy's memory is copied where it is written to.
    pub(crate) fn close(&self) {
        let host =
            [&self.host.root, &self.host.mounts, &self.host.network, &self.host.pid_namespace].map(File::as_raw_fd);
        let networks = self.networks.iter().chain(self.in_use.values()).map(OwnedFd::as_raw_fd);
        for fd in host.into_iter().chain(networks) {
            let _ = nix::unistd::close(fd);
        }
    }

    /// The host's mounts are others.
    pub(crate) fn invalidate_root(&mut self) {
        self.root = None;
    }

    /// This shim has it.
    pub(crate) fn mark_in_use(&mut self, shim: Pid, prebuilt: Prebuilt) {
        self.in_use.extend(prebuilt.network.map(|network| (shim, network)));
    }

    /// This shim has ended, and whether it has seen the end of all that could reach the network.
    ///
    /// # Errors
    /// This process is not at home any more.
    pub(crate) fn recycle(&mut self, shim: Pid, all_ended: bool) -> io::Result<()> {
        let Some(network) = self.in_use.remove(&shim).filter(|_| all_ended) else { return Ok(()) };
        if self.host.is_unused(&network)? {
            self.networks.push(network);
        }
        Ok(())
    }
}

impl HostNamespaces {
    fn make_root(&self) -> io::Result<io::Result<OwnedFd>> {
        let created = unshare(CloneFlags::CLONE_NEWNS).map_err(io::Error::from).and_then(|()| {
            // The new one's: once the root is made, nothing of /proc is in sight.
            let created = open_mount_namespace()?;
            rootfs::build(None).map(|()| OwnedFd::from(created))
        });
        setns(&self.mounts, CloneFlags::CLONE_NEWNS)?;
        // That led to the namespace's root, which need not be the one that this process has.
        fchdir(&self.root)?;
        chroot(".")?;
        Ok(created)
    }

    fn make_network(&self) -> io::Result<io::Result<OwnedFd>> {
        let created = network::enter_new().and_then(|()| open_network_namespace().map(OwnedFd::from));
        setns(&self.network, CloneFlags::CLONE_NEWNET)?;
        Ok(created)
    }

    fn is_unused(&self, network: impl AsFd) -> io::Result<bool> {
        let unused = setns(network, CloneFlags::CLONE_NEWNET).is_ok() && network::is_unused();
        setns(&self.network, CloneFlags::CLONE_NEWNET)?;
        Ok(unused)
    }
}

fn open_mount_namespace() -> io::Result<File> {
    File::open("/proc/self/ns/mnt")
}

fn open_network_namespace() -> io::Result<File> {
    File::open("/proc/self/ns/net")
}
