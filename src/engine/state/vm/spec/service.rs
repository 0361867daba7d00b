//! The attributes that say what a VM runs, with which variables and volumes, and after which other VMs.

use crate::attr_table::spec_and_changes;
use crate::job::spec::process::ProcessChanges;
use crate::job::spec::secrets::check_distinct;
use crate::job::spec::{JobSecret, ProcessSpec};
use crate::support::rare::shared_default;
use blixard_text::attrs::shown;
use blixard_text::{Refusal, name};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::Path;
use std::str::FromStr;
use thin_vec::ThinVec;

pub(super) const AFTER_MAX: usize = 16;
const PATH_BYTES_MAX: usize = 1_024;
/// A volume there would hide what the guest itself needs.
const RESERVED_DIRS: [&str; 4] = ["/.blixard", "/dev", "/proc", "/sys"];

spec_and_changes! {
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    pub struct ServiceSpec {
        pub env: ThinVec<(String, String)> = ThinVec::new() => Option<ThinVec<(String, String)>>,
        pub secrets: ThinVec<JobSecret> = ThinVec::new() => Option<ThinVec<JobSecret>>,
        pub cmd: Option<String> = None => Option<String>,
        pub argv: ThinVec<String> = ThinVec::new() => Option<ThinVec<String>>,
        pub process: ProcessSpec = ProcessSpec::default() => ProcessChanges,
        pub pid1: Option<bool> = None => Option<bool>,
        pub mounts: Vec<Mount> = Vec::new() => Option<Vec<Mount>>,
        /// The names of the VMs that a start waits for.
        pub after: Vec<String> = Vec::new() => Option<Vec<String>>,
    }

    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    pub struct ServiceChanges { .. }
}

shared_default!(ServiceSpec);
shared_default!(ServiceChanges);

impl ServiceSpec {
    pub(super) fn check(&self) -> Result<(), Refusal> {
        if self.cmd.is_some() && !self.argv.is_empty() {
            return Err(Refusal::invalid("invalid command: give cmd= or argv=, not both"));
        }
        for (position, mount) in self.mounts.iter().enumerate() {
            let mut earlier = self.mounts.iter().take(position);
            if let Some(other) = earlier.find(|other| other.volume == mount.volume || other.path == mount.path) {
                return Err(Refusal::invalid(format!("invalid mount={mount}: mount={other} has its volume or path")));
            }
        }
        check_distinct(&self.secrets, &self.env)
    }

    /// The name of the first attribute that is set and needs a container image.
    pub fn container_attribute(&self) -> Option<&'static str> {
        let given = [
            ("cmd", self.cmd.is_some()),
            ("argv", !self.argv.is_empty()),
            ("pid1", self.pid1.is_some()),
            ("mount", !self.mounts.is_empty()),
        ];
        given.into_iter().find(|(_, is_given)| *is_given).map(|(name, _)| name).or(self.process.first_given())
    }

    /// True if a volume is mounted at this directory or above it.
    pub fn has_mount_for(&self, dir: &str) -> bool {
        self.mounts.iter().any(|mount| Path::new(dir).starts_with(&mount.path))
    }
}

/// One `mount=`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// The serial of a disk of the VM. A volume is attached under its name, and its copies keep that serial.
    pub volume: String,
    pub path: String,
    pub is_read_only: bool,
}

impl FromStr for Mount {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Mount, Refusal> {
        let invalid = |reason: &str| Refusal::invalid(format!("invalid mount '{}': {reason}", shown(text)));
        let (volume, path, is_read_only) = match *Vec::from_iter(text.split(':')) {
            [volume, path] | [volume, path, "rw"] if path.starts_with('/') => (volume, path, false),
            [volume, path, "ro"] if path.starts_with('/') => (volume, path, true),
            _ => return Err(invalid("expected VOLUME:/PATH or VOLUME:/PATH:ro")),
        };
        if volume.starts_with(['/', '.', '~']) {
            return Err(invalid("a host's directory cannot be mounted; use 'blixard volume create' and 'blixard cp'"));
        }
        name::check(volume)?;
        let names = Vec::from_iter(path.split('/').filter(|name| !matches!(*name, "" | ".")));
        let path = format!("/{}", names.join("/"));
        if names.contains(&"..") || path.len() > PATH_BYTES_MAX || path.contains(char::is_control) {
            return Err(invalid("a path has at most 1K, without '..' and control characters"));
        }
        if names.is_empty() || RESERVED_DIRS.iter().any(|dir| Path::new(&path).starts_with(dir)) {
            return Err(invalid("the guest needs that directory itself; choose one such as /data"));
        }
        Ok(Mount { volume: volume.to_owned(), path, is_read_only })
    }
}

impl fmt::Display for Mount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}{}", self.volume, self.path, if self.is_read_only { ":ro" } else { "" })
    }
}
