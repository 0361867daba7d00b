//! A guest whose root is a container image. guest-image/container mounts that root.

mod entry_point;
mod files;
mod first_files;
mod host;
mod output;
pub(super) mod pid1;
mod prepare;
mod processes;
pub(super) mod relay;
pub(super) mod results;
mod scratch;
mod supervisor;
mod systems;
mod unmounted;
mod volumes;
pub(super) mod watch;

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::ExitCode;
use std::sync::LazyLock;

use blixard_guest::container::ContainerConfig;
use blixard_guest::service::Settings;
use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use rustix::mount::{MountFlags, mount};

use super::subprocess::{EXIT_SETUP_FAILED, fail};

pub(super) const BUSYBOX: &str = "/.blixard/busybox";
/// It is in memory, and only root can enter it.
const PRIVATE_DIR: &str = "/.blixard/private";
/// The second partition of the disk.
pub(super) const CHANGES_DIR: &str = "/.blixard/private/changes";
const SETTINGS_FILE: &str = "/.blixard/private/settings";
const SUPERVISOR_SOCKET: &str = "/.blixard/private/supervisor";
const OUTPUT_SOCKET: &str = "/.blixard/private/output";
/// The device files whose drivers the kernel loads when they are opened, with their minor numbers.
const MISC_DEVICES: [(&str, u32); 2] = [("/dev/fuse", 229), ("/dev/net/tun", 200)];
const MISC_MAJOR: u32 = 10;

static IMAGE: LazyLock<Option<ContainerConfig>> = LazyLock::new(|| {
    let image = ContainerConfig::read(Path::new("/.blixard/config")).ok()?;
    let user = kernel_argument("blixard.user=").unwrap_or_default();
    Some(image.overridden(ContainerConfig { user, ..ContainerConfig::default() }))
});

/// The image's own settings, with a job's `user=`. None in any other guest.
pub(super) fn image() -> Option<&'static ContainerConfig> {
    IMAGE.as_ref()
}

/// Like [`image`], with the settings of the VM.
pub(crate) fn config() -> Option<ContainerConfig> {
    let image = image()?.clone();
    let settings = Settings::decode(&fs::read_to_string(SETTINGS_FILE).unwrap_or_default())?;
    Some(image.overridden(settings.overrides))
}

/// True if the guest exists for one job in a container.
pub(super) fn is_job() -> bool {
    image().is_some() && is_job_vm()
}

/// True if the guest exists for one job of any kind.
pub(super) fn is_job_vm() -> bool {
    kernel_argument("blixard.job").is_some()
}

/// What follows the prefix in a word of the kernel's command line.
fn kernel_argument(prefix: &str) -> Option<String> {
    let line = fs::read_to_string("/proc/cmdline").ok()?;
    line.split_whitespace().find_map(|word| word.strip_prefix(prefix)).map(str::to_owned)
}

pub(super) fn run_if_requested() -> Option<ExitCode> {
    let ran = match Vec::from_iter(std::env::args_os().skip(1)).as_slice() {
        [flag, program, arguments @ ..] if flag == pid1::FLAG => pid1::exec(program, arguments),
        [verb] if verb == "entry-point" => supervisor::run(),
        [verb, device, dir] if verb == "grow-ext4" => {
            volumes::grow(device.as_ref(), dir.as_ref()).map(|()| ExitCode::SUCCESS)
        }
        _ => return None,
    };
    Some(ran.unwrap_or_else(|error| fail(EXIT_SETUP_FAILED, &error.to_string())))
}

/// Adds /etc/mtab, the devices and cgroup2, which would cost init a process each. Fails if that has been done.
pub(super) fn add_kernel_interfaces() -> io::Result<()> {
    let _exists_or_disk_is_full = symlink("/proc/mounts", "/etc/mtab");
    fs::create_dir_all("/dev/net")?;
    for (path, minor) in MISC_DEVICES {
        if !Path::new(path).exists() {
            mknodat(CWD, path, FileType::CharacterDevice, Mode::empty(), makedev(MISC_MAJOR, minor))?;
        }
        fs::set_permissions(path, Permissions::from_mode(0o666))?;
    }
    Ok(mount("cgroup2", "/sys/fs/cgroup", "cgroup2", MountFlags::NOSUID | MountFlags::NODEV, None)?)
}

pub(super) fn has_files(dir: impl AsRef<Path>) -> bool {
    fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some())
}

/// Keeps the kind of the error.
fn with_context(context: String) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{context}: {error}"))
}
