//! Sets up a job's sandbox: its namespaces, a copy of the template root, its private directories and its /etc files.
//!
//! The shim enters the sandbox too, so it must hold open everything that it needs from the host.

pub(super) mod cgroup;
pub(super) mod exec;
pub(super) mod fork;
pub(super) mod host_paths;
mod loop_device;
mod network;
pub(super) mod prebuilt;
mod program;
pub(super) mod rootfs;
mod seccomp;
pub(super) mod secrets;

use super::limits;
use super::plan::ShimPlan;
use crate::secrets::{AUTHORITIES_FILE, BUNDLE_FILE};
use blixard_engine_host::net::JOB_RESOLVER;
use blixard_guest::trust::SYSTEM_BUNDLES;
use nix::sched::{CloneFlags, setns, unshare};
use prebuilt::Prebuilt;
use rootfs::{BASE_MOUNT_FLAGS, JOB_ETC_DIR, mount_tmpfs, read_small_file, remount_read_only, with_context, write};
use rustix::fs::{CWD, ResolveFlags, openat2};
use rustix::fs::{Mode, OFlags};
use rustix::mount::mount_bind;
use rustix::mount::{MountFlags, mount};
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::io::Read;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

/// The job's working directory.
pub(super) const WORK_DIR: &str = "/work";

/// These have mounts of the sandbox below them, which an overlay would hide.
const READ_ONLY_IMAGE_DIRS: [&str; 3] = ["/", "/dev", "/etc"];

/// The open directories in which a job can write.
pub(super) struct JobDirs {
    pub(super) work: OwnedFd,
    pub(super) temp: OwnedFd,
    /// What the job has created or changed in the directory of its image in which it starts.
    pub(super) image_changes: Option<OwnedFd>,
}

/// Enters the job's namespaces and root. This process is already PID 1 of the job's PID namespace.
pub(super) fn enter(plan: &ShimPlan, prebuilt: Prebuilt) -> io::Result<JobDirs> {
    // Read these while the host's files are still reachable.
    let etc = etc_files(plan);
    let egress = plan.order.egress.as_ref().filter(|_| plan.order.has_authorities());
    let trust = egress.map(|egress| (egress.authorities.as_bytes(), std::fs::read(&egress.roots).unwrap_or_default()));
    match prebuilt.network {
        _ if let Some(egress) = &plan.order.egress => {
            network::enter(&egress.namespace).map_err(with_context("the network namespace"))?
        }
        _ if plan.order.network => {}
        Some(network) => setns(network, CloneFlags::CLONE_NEWNET).map_err(with_context("the network namespace"))?,
        None => network::enter_new().map_err(with_context("the network namespace"))?,
    }
    let private_namespaces = CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWIPC | CloneFlags::CLONE_NEWUTS;
    match (&plan.machine, prebuilt.root) {
        (None, _) if let Some(disk) = &plan.order.container => {
            unshare(private_namespaces).map_err(with_context("new namespaces"))?;
            rootfs::build_container(disk)?;
        }
        (None, Some(root)) => {
            setns(root, CloneFlags::CLONE_NEWNS).map_err(with_context("the root"))?;
            unshare(private_namespaces).map_err(with_context("new namespaces"))?;
        }
        (machine, _) => {
            unshare(private_namespaces).map_err(with_context("new namespaces"))?;
            rootfs::build(machine.as_ref(), &prebuilt.read_only_paths)?;
        }
    }
    rustix::system::sethostname(host_name(plan).as_bytes()).map_err(with_context("the host name"))?;
    mount_job_dirs(plan, &etc)?;
    if let Some((authorities, roots)) = trust {
        add_authorities(authorities, roots)?;
    }
    remount_read_only(JOB_ETC_DIR)?;
    let image_changes = make_image_dir_writable(plan)?;
    Ok(JobDirs { work: open_dir(WORK_DIR)?, temp: open_dir("/tmp")?, image_changes })
}

fn open_dir(path: &str) -> io::Result<OwnedFd> {
    let flags = OFlags::DIRECTORY | OFlags::RDONLY | OFlags::CLOEXEC;
    rustix::fs::open(path, flags, Mode::empty()).map_err(with_context(path))
}

/// The job trusts them, the host's roots and its image's. Some programs read only the system's bundle.
fn add_authorities(authorities: &[u8], mut roots: Vec<u8>) -> io::Result<()> {
    // In an image, the path could lead into /proc, whose links this process may follow to the host.
    let open = |path| openat2(CWD, path, OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::NO_SYMLINKS);
    let system = SYSTEM_BUNDLES.into_iter().find_map(|path| Some((path, File::from(open(path).ok()?))));
    if let Some((_, file)) = &system {
        let mut own = Vec::new();
        file.take(limits::ROOT_BYTES / 2).read_to_end(&mut own)?;
        if own != roots {
            roots = [own, roots].join(&b'\n');
        }
    }
    write(AUTHORITIES_FILE, authorities)?;
    write(BUNDLE_FILE, &[authorities, &roots].concat())?;
    system.map_or(Ok(()), |(path, _)| mount_bind(BUNDLE_FILE, path).map_err(with_context(path)))
}

fn host_name(plan: &ShimPlan) -> String {
    format!("job-{}", plan.order.job)
}

/// The per-job files of /etc.
fn etc_files(plan: &ShimPlan) -> Vec<(&'static str, Vec<u8>)> {
    let (uid, name) = (plan.uid, host_name(plan));
    let passwd = format!(
        "root:x:0:0:root:/:/usr/sbin/nologin\njob:x:{uid}:{uid}:job:{WORK_DIR}:/bin/sh\nnobody:x:65534:65534:nobody:/:/usr/sbin/nologin\n"
    );
    let group = format!("root:x:0:\njob:x:{uid}:\nnogroup:x:65534:\n");
    let mut files = vec![("passwd", passwd.into()), ("group", group.into()), ("hostname", format!("{name}\n").into())];
    if plan.order.network {
        let host_files =
            ["hosts", "resolv.conf"].map(|name| Some((name, read_small_file(&Path::new("/etc").join(name))?)));
        files.extend(host_files.into_iter().flatten());
    } else {
        files.push(("hosts", format!("127.0.0.1 localhost {name}\n::1 localhost\n").into()));
    }
    if plan.order.egress.is_some() {
        files.push(("resolv.conf", format!("nameserver {JOB_RESOLVER}\n").into()));
    }
    files
}

fn mount_job_dirs(plan: &ShimPlan, etc: &[(&str, Vec<u8>)]) -> io::Result<()> {
    mount_tmpfs(JOB_ETC_DIR, &format!("mode=0755,size={},nr_inodes={}", limits::ROOT_BYTES, limits::ROOT_FILES))?;
    for (name, text) in etc {
        write(&format!("{JOB_ETC_DIR}/{name}"), text)?;
    }
    mount("proc", "/proc", "proc", BASE_MOUNT_FLAGS | MountFlags::NOEXEC, None).map_err(with_context("/proc"))?;
    let order = &plan.order;
    mount_tmpfs("/tmp", &format!("mode=1777,size={},nr_inodes={}", order.memory_bytes, limits::FILES_MAX))?;
    let has_files = order.container.is_some() && std::fs::read_dir(WORK_DIR)?.next().is_some();
    let image_files = has_files.then(|| open_dir(WORK_DIR)).transpose()?;
    mount_work_dir(plan, WORK_DIR)?;
    image_files.map_or(Ok(()), |files| show_image_files(WORK_DIR, &files, plan.uid).map(drop))
}

fn mount_work_dir(plan: &ShimPlan, at: &str) -> io::Result<()> {
    // As with the size, only a job that exceeds the limit takes the last inode.
    let (uid, bytes, inodes) = (plan.uid, plan.order.work_dir_bytes(), limits::FILES_MAX + 1);
    mount_tmpfs(at, &format!("mode=0700,uid={uid},gid={uid},size={bytes},nr_inodes={inodes}"))
}

/// Lets the job write to the directory of its image in which it starts. Returns the layer with its changes.
fn make_image_dir_writable(plan: &ShimPlan) -> io::Result<Option<OwnedFd>> {
    let Some(dir) = plan.order.image_dir().filter(|_| plan.machine.is_none()) else { return Ok(None) };
    // The image chooses the path, so it must not lead to another mount, such as /proc with its links to the host.
    let (flags, resolve) = (OFlags::DIRECTORY | OFlags::RDONLY | OFlags::CLOEXEC, ResolveFlags::NO_XDEV);
    let Ok(files) = openat2(open_dir("/")?, dir, flags, Mode::empty(), resolve | ResolveFlags::IN_ROOT) else {
        return Ok(None);
    };
    let real = std::fs::read_link(format!("/proc/self/fd/{}", files.as_raw_fd()))?;
    let Some(dir) = real.to_str().filter(|dir| !READ_ONLY_IMAGE_DIRS.contains(dir)) else { return Ok(None) };
    mount_work_dir(plan, dir)?;
    show_image_files(dir, &files, plan.uid).map(Some)
}

/// Puts the image's files under the job's own, in the tmpfs that has just hidden them. Returns the upper layer.
fn show_image_files(dir: &str, files: &OwnedFd, uid: u32) -> io::Result<OwnedFd> {
    let [upper, scratch] = ["upper", "scratch"].map(|name| format!("{dir}/{name}"));
    std::fs::create_dir(&upper)?;
    std::fs::create_dir(&scratch)?;
    std::os::unix::fs::chown(&upper, Some(uid), Some(uid))?;
    // The options name descriptors, because the path may contain commas.
    let (upper, scratch) = (open_dir(&upper)?, open_dir(&scratch)?);
    let [lower_path, upper_path, scratch_path] =
        [files, &upper, &scratch].map(|fd| format!("/proc/self/fd/{}", fd.as_raw_fd()));
    let options = format!("lowerdir={lower_path},upperdir={upper_path},workdir={scratch_path}");
    mount("overlay", dir, "overlay", BASE_MOUNT_FLAGS, &*CString::new(options)?).map_err(with_context(dir))?;
    Ok(upper)
}
