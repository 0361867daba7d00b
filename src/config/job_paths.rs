//! `jobs.read_only_paths`: the host's paths that sandboxed jobs see, and the paths that they must not see.

use super::value::{RawValue, parse_path};
use super::{Config, ConfigError, ConfigSource, DEFAULT_FILE};
use std::path::{Component, Path, PathBuf};

pub(super) const KEY: &str = "jobs.read_only_paths";

/// Each path is a mount, which every job's start has to copy.
const PATHS_MAX: usize = 32;
/// Each component is a directory in the sandbox's root, which has few inodes.
const DEPTH_MAX: usize = 32;

/// What the sandbox creates for each job (`engine::adapters::process::sandbox`).
const SANDBOX_PATHS: &[&str] = &[
    "/dev",
    "/proc",
    "/sys",
    "/run",
    "/tmp",
    "/var/tmp",
    "/work",
    "/etc/job",
    "/etc/passwd",
    "/etc/group",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/resolv.conf",
];
/// The usual places of a host's passwords and keys.
const SECRET_PATHS: &[&str] = &["/etc/shadow", "/etc/gshadow", "/etc/ssh", "/etc/ssl/private", "/etc/blixard"];

/// A path that sandboxed jobs may read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobPath {
    /// As it was configured, absolute.
    pub path: PathBuf,
    /// The same without symbolic links, when the configuration was loaded.
    pub resolved: PathBuf,
    source: ConfigSource,
}

#[derive(Debug, thiserror::Error)]
enum JobPathError {
    #[error("it is in {0}, which the sandbox creates for each job; move it, or bind-mount it elsewhere")]
    InSandbox(&'static str),
    #[error("it would hide the sandbox's own {0}; list only what jobs need below it")]
    AboveSandbox(&'static str),
    #[error("it is part of {what}, {}, which jobs must not read; move it elsewhere", .path.display())]
    InPrivate { what: &'static str, path: PathBuf },
    #[error("it contains {what}, {}, which jobs must not read; list only what jobs need below it", .path.display())]
    AbovePrivate { what: &'static str, path: PathBuf },
}

pub(super) fn parse(text: &RawValue) -> Result<JobPath, String> {
    // Collecting the components drops a trailing slash.
    let path: PathBuf = parse_path(text)?.components().collect();
    let shown = text.text.escape_debug();
    if path.components().any(|component| component == Component::ParentDir) {
        return Err(format!("invalid path '{shown}': it contains '..'; give the path that it leads to"));
    }
    let resolved = resolve(&path);
    if depth(&path).max(depth(&resolved)) > DEPTH_MAX {
        return Err(format!(
            "invalid path '{shown}': it is more than {DEPTH_MAX} levels deep; give one of its parents"
        ));
    }
    Ok(JobPath { path, resolved, source: text.source.clone() })
}

fn depth(path: &Path) -> usize {
    path.ancestors().skip(1).count()
}

/// Resolves the links in the part of the path that exists. A new node has no data directory yet.
fn resolve(path: &Path) -> PathBuf {
    for existing in path.ancestors() {
        if let (Ok(resolved), Ok(rest)) = (existing.canonicalize(), path.strip_prefix(existing)) {
            return resolved.components().chain(rest.components()).collect();
        }
    }
    path.to_owned()
}

/// Reports each path that would damage the sandbox or expose a secret.
pub(super) fn check(config: &Config, errors: &mut Vec<ConfigError>) {
    let count = config.job_paths.len();
    if count > PATHS_MAX {
        let message = format!("invalid list: it has {count} paths, and the limit is {PATHS_MAX}; give a common parent");
        errors.push(config.error_for(KEY, message));
        return;
    }
    for JobPath { path, resolved, source } in &config.job_paths {
        let message = if let Err(error) = check_one(config, path) {
            format!("invalid path {}: {error}", path.display())
        } else if let Err(error) = check_one(config, resolved) {
            format!("invalid path {}, which leads to {}: {error}", path.display(), resolved.display())
        } else {
            continue;
        };
        errors.push(ConfigError::new(source.clone(), KEY, message));
    }
}

fn check_one(config: &Config, path: &Path) -> Result<(), JobPathError> {
    for own in SANDBOX_PATHS {
        if path.starts_with(own) {
            return Err(JobPathError::InSandbox(own));
        }
        if Path::new(own).starts_with(path) {
            return Err(JobPathError::AboveSandbox(own));
        }
    }
    for (what, private) in private_paths(config) {
        for private in [private.to_owned(), resolve(private)] {
            if path.starts_with(&private) {
                return Err(JobPathError::InPrivate { what, path: private });
            }
            if private.starts_with(path) {
                return Err(JobPathError::AbovePrivate { what, path: private });
            }
        }
    }
    Ok(())
}

/// What no job may see, each with its description.
fn private_paths(config: &Config) -> Vec<(&'static str, &Path)> {
    let mut paths = vec![("the tree's mount point", config.mount.as_path())];
    for (key, path) in config.own_paths() {
        match key {
            "data" => paths.push(("the data directory", path)),
            "listen" => paths.push(("the node's socket", path)),
            "storage.shared" => paths.push(("the shared storage", path)),
            // Every user may boot the images.
            _ => {}
        }
    }
    for key in [&config.http.key, &config.ingress.key, &config.oidc.client_secret_file].into_iter().flatten() {
        paths.push(("a key of this node", key));
    }
    paths.push(("the configuration", Path::new(DEFAULT_FILE)));
    for source in config.sources.values() {
        if let ConfigSource::File { path, .. } = source {
            paths.push(("the configuration", path));
        }
    }
    paths.extend(SECRET_PATHS.iter().map(|path| ("the host's secrets", Path::new(path))));
    paths.dedup();
    paths
}

/// A missing path is no error, because the node must start without a file system that is mounted later.
pub(super) fn warnings(config: &Config) -> Vec<String> {
    let mut warnings = Vec::new();
    for JobPath { path, source, .. } in &config.job_paths {
        if matches!(path.try_exists(), Ok(false)) {
            warnings.push(format!("{source}: {KEY}: {} does not exist; jobs will see it once it does", path.display()));
        }
    }
    warnings
}
