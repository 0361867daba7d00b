//! Prebuilt namespaces, which the zygote holds open to speed up job starts: a template root file system and a pool of
//! network namespaces.
//!
//! The root is valid until the host's mounts or the copied files change.
//!
//! Creating a network namespace takes more than a millisecond, so an unused one is recycled once all processes of its
//! job are gone. A job has no privilege to reconfigure it. It can leave only connection state behind, and that requires
//! traffic, which shows in the counters of the only device.

use super::fork::{Forked, SingleThreaded, fork};
use super::host_paths::ReadOnlyPath;
use super::network;
use super::rootfs;
use super::rootfs::{RootVersion, current_version};
use super::seccomp::SyscallFilter;
use crate::process::plan;
use nix::sched::{CloneFlags, setns, unshare};
use rustix::process::{Pid, chroot, fchdir};
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::rc::Rc;

/// The size of the pool, including namespaces in use. Further concurrent jobs create their own.
const NETWORKS_MAX: usize = 16;

/// The prebuilt resources for one shim. The shim creates any that are missing, and reports the error if it cannot.
#[derive(Debug)]
pub(crate) struct Prebuilt {
    pub(crate) root: Option<Rc<OwnedFd>>,
    pub(crate) network: Option<OwnedFd>,
    /// The host's /proc, which is not reachable from the new root.
    pub(crate) proc: Rc<File>,
    pub(crate) filter: Rc<SyscallFilter>,
    /// For a shim that builds its own root.
    pub(crate) read_only_paths: Rc<[ReadOnlyPath]>,
}

/// The zygote's cache of namespaces.
#[derive(Debug)]
pub(crate) struct NamespaceCache {
    host: HostNamespaces,
    root: Option<(Rc<OwnedFd>, RootVersion)>,
    networks: Vec<OwnedFd>,
    /// The network namespaces in use, by shim.
    in_use: HashMap<Pid, OwnedFd>,
    proc: Rc<File>,
    filter: Rc<SyscallFilter>,
    read_only_paths: Rc<[ReadOnlyPath]>,
}

/// The zygote's original root and namespaces, to return to.
#[derive(Debug)]
struct HostNamespaces {
    root: File,
    mounts: File,
    network: File,
    pid_namespace: File,
}

impl NamespaceCache {
    pub(crate) fn new(read_only_paths: Rc<[ReadOnlyPath]>) -> io::Result<NamespaceCache> {
        let pid_namespace = File::open("/proc/self/ns/pid")?;
        let host = HostNamespaces {
            root: plan::open("/".as_ref())?,
            mounts: open_mount_namespace()?,
            network: open_network_namespace()?,
            pid_namespace,
        };
        let (proc, filter) = (Rc::new(plan::open("/proc".as_ref())?), Rc::new(SyscallFilter::new()?));
        Ok(NamespaceCache {
            host,
            root: None,
            networks: Vec::new(),
            in_use: HashMap::new(),
            proc,
            filter,
            read_only_paths,
        })
    }

    /// The resources for the next job. Fails only if this process cannot return to its original namespaces.
    pub(crate) fn take_prebuilt(&mut self) -> io::Result<Prebuilt> {
        let network = match self.networks.pop() {
            None if self.in_use.len() < NETWORKS_MAX => self.host.make_network()?.ok(),
            network => network,
        };
        let version = current_version(&self.read_only_paths);
        if self.root.as_ref().is_none_or(|(_, cached_version)| *cached_version != version) {
            self.root = self.host.make_root(&self.read_only_paths)?.ok().map(|root| (Rc::new(root), version));
        }
        let root = self.root.as_ref().map(|(root, _)| root.clone());
        let read_only_paths = self.read_only_paths.clone();
        Ok(Prebuilt { root, network, proc: self.proc.clone(), filter: self.filter.clone(), read_only_paths })
    }

    /// Forks a child that is PID 1 of a new PID namespace. The inner error is a failed fork. The outer error means that
    /// this process cannot return to its original namespace.
    pub(crate) fn fork_as_init(&self, single_threaded: &SingleThreaded) -> io::Result<io::Result<Forked>> {
        let forked = unshare(CloneFlags::CLONE_NEWPID).map_err(io::Error::from).and_then(|()| fork(single_threaded));
        if !matches!(forked, Ok(Forked::Child)) {
            setns(&self.host.pid_namespace, CloneFlags::CLONE_NEWPID)?;
        }
        Ok(forked)
    }

    /// Closes the cache's descriptors in a forked child, which must not use or drop the cache afterwards. The memory is
    /// not freed, since that would trigger copy-on-write faults.
    pub(crate) fn close(&self) {
        let host =
            [&self.host.root, &self.host.mounts, &self.host.network, &self.host.pid_namespace].map(File::as_raw_fd);
        let networks = self.networks.iter().chain(self.in_use.values()).map(OwnedFd::as_raw_fd);
        for fd in host.into_iter().chain(networks) {
            let _ = nix::unistd::close(fd);
        }
    }

    /// Call this when the host's mounts have changed.
    pub(crate) fn invalidate_root(&mut self) {
        self.root = None;
    }

    /// Records that this shim uses the network namespace.
    pub(crate) fn mark_in_use(&mut self, shim: Pid, prebuilt: Prebuilt) {
        self.in_use.extend(prebuilt.network.map(|network| (shim, network)));
    }

    /// Recycles an exited shim's network namespace if it is unused. `all_ended` means that no process can still reach
    /// it. Fails only if this process cannot return to its original namespace.
    pub(crate) fn recycle(&mut self, shim: Pid, all_ended: bool) -> io::Result<()> {
        let Some(network) = self.in_use.remove(&shim).filter(|_| all_ended) else { return Ok(()) };
        if self.host.is_unused(&network)? {
            self.networks.push(network);
        }
        Ok(())
    }
}

impl HostNamespaces {
    fn make_root(&self, read_only_paths: &[ReadOnlyPath]) -> io::Result<io::Result<OwnedFd>> {
        let created = unshare(CloneFlags::CLONE_NEWNS).map_err(io::Error::from).and_then(|()| {
            // Open the new namespace first: /proc is not reachable once the root is built.
            let created = open_mount_namespace()?;
            rootfs::build(None, read_only_paths).map(|()| OwnedFd::from(created))
        });
        setns(&self.mounts, CloneFlags::CLONE_NEWNS)?;
        // setns moved us to the namespace's root, which may differ from this process's original root.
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
