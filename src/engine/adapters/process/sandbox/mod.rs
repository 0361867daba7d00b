//! What a job has of its own: namespaces, a copy of the root that all jobs have (`root.rs`), and in it its folders and who it is.
//!
//! What the shim needs of the host it holds open: it is in there, too.

pub(super) mod cgroup;
pub(super) mod exec;
pub(super) mod fork;
mod network;
pub(super) mod prebuilt;
mod program;
pub(super) mod rootfs;
mod seccomp;

use super::limits;
use super::plan::Plan;
use nix::sched::{CloneFlags, setns, unshare};
use prebuilt::Ready;
use rootfs::{OWN, PLAIN, named, read_only, text_of, tmpfs, write};
use rustix::fs::{Mode, OFlags};
use rustix::mount::{MountFlags, mount};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

/// Where the job's work folder is.
pub(super) const WORK: &str = "/work";

/// Namespaces of one's own beside that of processes, in which this one is the first, and the job's root. Gives the work folder.
///
/// # Errors
/// The kernel refuses.
pub(super) fn enter(plan: &Plan, ready: Ready) -> io::Result<OwnedFd> {
    // While the host's files are in sight.
    let etc = etc(plan);
    match ready.network {
        _ if plan.order.network => {}
        Some(network) => setns(network, CloneFlags::CLONE_NEWNET).map_err(named("a network"))?,
        None => network::enter_new().map_err(named("a network"))?,
    }
    let of_its_own = CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWIPC | CloneFlags::CLONE_NEWUTS;
    match (&plan.machine, ready.root) {
        (None, Some(root)) => {
            setns(root, CloneFlags::CLONE_NEWNS).map_err(named("the root"))?;
            unshare(of_its_own).map_err(named("new namespaces"))?;
        }
        (machine, _) => {
            unshare(of_its_own).map_err(named("new namespaces"))?;
            rootfs::make(machine.as_ref())?;
        }
    }
    rustix::system::sethostname(host_name(plan).as_bytes()).map_err(named("the host name"))?;
    furnish(plan, &etc)?;
    let flags = OFlags::DIRECTORY | OFlags::RDONLY | OFlags::CLOEXEC;
    rustix::fs::open(WORK, flags, Mode::empty()).map_err(named(WORK))
}

fn host_name(plan: &Plan) -> String {
    format!("job-{}", plan.order.job)
}

/// What is the job's own in /etc.
fn etc(plan: &Plan) -> Vec<(&'static str, Vec<u8>)> {
    let (uid, name) = (plan.uid, host_name(plan));
    let passwd = format!(
        "root:x:0:0:root:/:/usr/sbin/nologin\njob:x:{uid}:{uid}:job:{WORK}:/bin/sh\nnobody:x:65534:65534:nobody:/:/usr/sbin/nologin\n"
    );
    let group = format!("root:x:0:\njob:x:{uid}:\nnogroup:x:65534:\n");
    let mut files = vec![("passwd", passwd.into()), ("group", group.into()), ("hostname", format!("{name}\n").into())];
    if plan.order.network {
        let of_host = ["hosts", "resolv.conf"].map(|name| Some((name, text_of(&Path::new("/etc").join(name))?)));
        files.extend(of_host.into_iter().flatten());
    } else {
        files.push(("hosts", format!("127.0.0.1 localhost {name}\n::1 localhost\n").into()));
    }
    files
}

fn furnish(plan: &Plan, etc: &[(&str, Vec<u8>)]) -> io::Result<()> {
    tmpfs(OWN, &format!("mode=0755,size={},nr_inodes={}", limits::ROOT_BYTES, limits::ROOT_FILES))?;
    for (name, text) in etc {
        write(&format!("{OWN}/{name}"), text)?;
    }
    read_only(OWN)?;
    mount("proc", "/proc", "proc", PLAIN | MountFlags::NOEXEC, None).map_err(named("/proc"))?;
    let (order, uid) = (&plan.order, plan.uid);
    tmpfs("/tmp", &format!("mode=1777,size={},nr_inodes={}", order.memory_bytes, limits::FILES_MAX))?;
    // Without a size there would be no limit, and 0 is none.
    let disk_bytes = order.disk_bytes.max(1);
    tmpfs(WORK, &format!("mode=0700,uid={uid},gid={uid},size={disk_bytes},nr_inodes={}", limits::FILES_MAX))
}
