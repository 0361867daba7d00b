//! The places and names of files that a service can do without after a change of its image.

use std::path::Path;

/// Scratch space, programs and their packages, and the configuration in /etc, which entry points generate at each
/// start. Blixard's own files are among them.
#[rustfmt::skip]
const DIRS: &[&str] = &[
    "/run", "/var/run", "/var/lock", "/var/lib/nginx", "/var/lib/php", "/var/lib/blixard-shares",
    "/etc", "/bin", "/sbin", "/lib", "/lib64",
    "/var/lib/apt", "/var/lib/dpkg", "/var/lib/ucf", "/var/lib/rpm", "/var/lib/dnf", "/var/lib/systemd",
];
/// Directories of these names are scratch anywhere.
#[rustfmt::skip]
const DIR_NAMES: &[&str] = &[
    "tmp", "temp", "log", "logs", "cache", ".cache", "__pycache__", "site-packages", "node_modules", ".npm", ".pm2",
];
#[rustfmt::skip]
const FILE_ENDINGS: &[&str] = &[
    ".pid", ".lock", ".log", ".tmp", ".pyc", ".swp", "_history", ".viminfo", ".lesshst", ".wget-hsts", "nohup.out",
];
/// /usr has programs, but some keep their data beside them, as in /usr/share/elasticsearch/data.
const DATA_NAME_IN_USR: &str = "data";
/// How far below /usr that name is looked for.
const DATA_DEPTH_IN_USR: usize = 3;

/// False for a directory that has no data at any depth.
pub(super) fn may_lead_to_data(dir: &Path) -> bool {
    if DIRS.iter().any(|scratch| dir == Path::new(scratch)) || DIR_NAMES.iter().any(|name| dir.ends_with(name)) {
        return false;
    }
    match below_usr(dir) {
        Some(rest) => is_data_in_usr(rest) || rest.iter().count() < DATA_DEPTH_IN_USR,
        None => true,
    }
}

/// For a file whose directories all [may lead to data](may_lead_to_data).
pub(super) fn may_be_data(file: &Path) -> bool {
    let (Some(dir), Some(name)) = (file.parent(), file.file_name()) else { return false };
    // No volume can take the place of these.
    if dir == Path::new("/") || dir == Path::new("/var") {
        return false;
    }
    if below_usr(dir).is_some_and(|rest| !is_data_in_usr(rest)) {
        return false;
    }
    let name = name.to_string_lossy();
    let is_rotated_log = name.contains(".log.");
    !is_rotated_log && !FILE_ENDINGS.iter().any(|ending| name.ends_with(ending))
}

/// None also for /usr/src/app, which is a usual working directory.
fn below_usr(dir: &Path) -> Option<&Path> {
    dir.strip_prefix("/usr").ok().filter(|rest| !rest.starts_with("src"))
}

fn is_data_in_usr(rest: &Path) -> bool {
    rest.iter().any(|name| name == DATA_NAME_IN_USR)
}
