//! The JSON documents of an image, in OCI's form and in Docker's.

use serde::de::IgnoredAny;
use std::collections::BTreeMap;
use std::fmt;

use blixard_guest::container::ContainerConfig;
use blixard_text::hex;
use serde::Deserialize;
use sha2::{Digest as _, Sha256};

use crate::error::{OciError, Result};

/// The limit that registries have.
pub const DOCUMENT_BYTES_MAX: usize = 4 << 20;
/// An index may name another.
pub const INDEXES_MAX: usize = 4;
/// Twice as many as Docker takes.
pub const LAYERS_MAX: usize = 256;

/// A SHA-256. It is safe in a path and in a URL.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub struct Digest(String);

impl TryFrom<String> for Digest {
    type Error = &'static str;

    fn try_from(text: String) -> std::result::Result<Digest, &'static str> {
        let hash = text
            .strip_prefix("sha256:")
            .filter(|hash| hash.len() == 64 && hash.bytes().all(|digit| digit.is_ascii_hexdigit()));
        hash.map(|hash| Digest(hash.to_ascii_lowercase())).ok_or("a digest is sha256: and 64 hexadecimal digits")
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", self.0)
    }
}

impl Digest {
    pub fn of(bytes: &[u8]) -> Digest {
        Digest(hex(Sha256::digest(bytes)))
    }

    /// Its file in an OCI archive.
    pub fn path(&self) -> String {
        format!("blobs/sha256/{}", self.0)
    }

    pub fn check(&self, bytes: &[u8]) -> Result<()> {
        self.check_hashed(Sha256::new_with_prefix(bytes))
    }

    pub(crate) fn check_hashed(&self, hasher: Sha256) -> Result<()> {
        if hex(hasher.finalize()) == self.0 { Ok(()) } else { Err(OciError::WrongDigest(self.to_string())) }
    }
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "it is neither an index nor a manifest of version 2 with SHA-256 digests")]
pub enum Document {
    Index { manifests: Vec<Descriptor> },
    Manifest { config: Descriptor, layers: Vec<Descriptor> },
}

#[derive(Deserialize)]
pub struct Descriptor {
    pub digest: Digest,
    pub size: u64,
    platform: Option<Platform>,
    annotations: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
struct Platform {
    os: String,
    architecture: String,
    variant: Option<String>,
}

impl Platform {
    fn name(&self) -> String {
        format!("{}/{}", self.os, self.architecture)
    }

    fn is_ours(&self) -> bool {
        self.name() == "linux/amd64"
    }
}

impl Descriptor {
    pub(crate) fn tags(&self) -> Vec<&str> {
        let keys = ["io.containerd.image.name", "org.opencontainers.image.ref.name"];
        keys.iter().filter_map(|key| Some(self.annotations.as_ref()?.get(*key)?.as_str())).collect()
    }
}

/// The entry of an index that every node can run: that for the oldest variant of amd64.
pub fn choose_platform(manifests: &[Descriptor]) -> Result<&Descriptor> {
    let ours = manifests.iter().filter(|entry| entry.platform.as_ref().is_none_or(Platform::is_ours));
    let others = || Vec::from_iter(manifests.iter().flat_map(|entry| &entry.platform).map(Platform::name)).join(", ");
    ours.min_by_key(|entry| entry.platform.as_ref().map(|platform| &platform.variant).ok_or(()))
        .ok_or_else(|| OciError::Platform(others()))
}

#[derive(Deserialize)]
pub(crate) struct ImageConfig {
    #[serde(flatten)]
    platform: Platform,
    config: Option<Process>,
    rootfs: RootFs,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Option<Vec<Digest>>,
}

/// Docker writes `null` for what is not set.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Process {
    env: Option<Vec<String>>,
    entrypoint: Option<Vec<String>>,
    cmd: Option<Vec<String>>,
    working_dir: Option<String>,
    user: Option<String>,
    stop_signal: Option<String>,
    pub(crate) exposed_ports: Option<BTreeMap<String, IgnoredAny>>,
    pub(crate) volumes: Option<BTreeMap<String, IgnoredAny>>,
    pub(crate) healthcheck: Option<HealthCheck>,
    pub(crate) shell: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct HealthCheck {
    pub(crate) test: Option<Vec<String>>,
}

impl ImageConfig {
    /// Also returns the settings that the disk does not store, and the digests of the decompressed layers.
    pub(crate) fn into_parts(self) -> Result<(ContainerConfig, Process, Vec<Digest>)> {
        if !self.platform.is_ours() {
            return Err(OciError::Platform(self.platform.name()));
        }
        let mut process = self.config.unwrap_or_default();
        let dir = process.working_dir.as_deref().map(|dir| dir.trim_start_matches('/')).filter(|dir| !dir.is_empty());
        let config = ContainerConfig {
            dir: dir.map(|dir| format!("/{dir}")).unwrap_or_default(),
            env: process.env.take().unwrap_or_default(),
            entry_point: process.entrypoint.take().unwrap_or_default(),
            command: process.cmd.take().unwrap_or_default(),
            user: process.user.take().unwrap_or_default(),
            stop_signal: process.stop_signal.take().unwrap_or_default(),
        };
        Ok((config, process, self.rootfs.diff_ids.unwrap_or_default()))
    }
}
