//! The manifest of one backup, and the indexes that list the chunks of its disk.

use blixard_text::backup_order::Lineage;
use blixard_text::chunk_request::{CHUNK_BYTES, SEGMENT_BYTES};
use blixard_text::hex;
use blixard_text::time::rfc3339;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;

/// The first word of a manifest.
pub(super) const MAGIC: &str = "blixard-vm-backup";
/// A backup takes the oldest format that holds it, because a reader ignores the keys that it does not know.
const FORMAT_ONE_DISK: u32 = 1;
const FORMAT_VOLUMES_AND_TPM: u32 = 2;
/// A detached volume, or the VM of a container image.
const FORMAT_CONTAINERS: u32 = 3;
/// A VM with uploaded files. An older release would prune their chunks.
const FORMAT_UPLOADS: u32 = 4;
const FORMAT_LATEST: u32 = FORMAT_UPLOADS;
/// The largest `disk=`.
const DISK_BYTES_MAX: u64 = 16 << 40;

/// The SHA-256 of a chunk before compression, in lowercase hexadecimal. It is safe as a file name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct ChunkId(String);

impl ChunkId {
    pub fn of(bytes: &[u8]) -> ChunkId {
        ChunkId(hex(Sha256::digest(bytes)))
    }

    /// Half of the hash, for sets of millions.
    pub fn key(&self) -> u128 {
        self.0.get(..32).and_then(|half| u128::from_str_radix(half, 16).ok()).unwrap_or_default()
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for ChunkId {
    type Error = &'static str;

    fn try_from(text: String) -> Result<ChunkId, &'static str> {
        let is_hash = text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        if is_hash { Ok(ChunkId(text)) } else { Err("expected a SHA-256") }
    }
}

/// Everything that a restore needs, apart from the chunks that it names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub name: Option<String>,
    /// RFC 3339.
    pub created: String,
    /// The line of `vms/ID/spec`. Empty for a detached volume, which is the only one in `volumes`.
    pub spec: String,
    /// The hash of the VM's disk image; `None` for a kernel image.
    pub image_sha256: Option<String>,
    pub userdata: Option<ChunkId>,
    pub efivars: Option<ChunkId>,
    /// `None` if the VM has no disk, or has never been started.
    pub disk: Option<Disk>,
    /// These three are missing from the backups of older releases, which ignore them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<Volume>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tpm: Option<ChunkId>,
    /// The key of the plan that made it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<String>,
    /// A user has asked the plan for it between runs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_extra: bool,
    /// Identifies the data that was read, so that the next backup can build on this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Its image is a container image, so firmware cannot boot its disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub container: bool,
    /// `set image=` has chosen that image, so the disk may have yet to switch to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub image_changed: bool,
    /// The hash of the image that last ran on the data, if the disk has yet to switch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub booted_image_sha256: Option<String>,
    /// Above the [rank](Manifest::rank) of every backup that was in its directory before it, whatever the clocks said.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order: Option<u64>,
    /// The contents that `file=` names by their hash.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub uploads: Vec<ChunkId>,
    /// The container's last boot before the backup. The backups of older releases lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_boot: Option<SavedContainer>,
    /// The full name of the set that a spec file has put the VM into.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set: Option<String>,
    /// The VM's own record, for the time when it or its cluster is gone.
    #[serde(default, skip_serializing_if = "Lineage::is_empty")]
    pub lineage: Lineage,
}

/// A container's last boot, as `save` gives it and `restore` takes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedContainer {
    /// The name of its image, without the suffix of a replaced version.
    pub(super) image: String,
    pub(super) sha256: String,
    /// The hash of the image in the disk's first partition.
    pub(super) first_sha256: Option<String>,
    /// The keys that only a node needs.
    #[serde(flatten)]
    pub(super) details: serde_json::Map<String, serde_json::Value>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    pub(super) settings: SavedVolume,
    pub disk: Disk,
    /// A detached volume has it in its manifest. The backups of older releases lack it for an attached one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<String>,
}

/// The guest's view of a disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    pub bytes: u64,
    /// The index of each segment that is not all zeros, by the segment's offset.
    pub indexes: BTreeMap<u64, ChunkId>,
}

/// The chunks of one segment that are not all zeros, by their offset on the disk.
pub type Index = BTreeMap<u64, ChunkId>;

impl Manifest {
    pub fn created_ms(&self) -> u64 {
        parse_ms(&self.created).unwrap_or_default()
    }

    /// A newer backup has a higher one. The backups of older releases have only their time.
    pub fn rank(&self) -> u64 {
        self.order.unwrap_or_else(|| self.created_ms())
    }

    pub(super) fn detached_volume(&self) -> Option<&Volume> {
        self.volumes.first().filter(|_| self.spec.is_empty())
    }

    /// The chunks that hold whole files.
    pub fn files(&self) -> impl Iterator<Item = &ChunkId> {
        [&self.userdata, &self.efivars, &self.tpm].into_iter().flatten().chain(&self.uploads)
    }

    /// The index of each segment of each disk, with its offset.
    pub fn indexes(&self) -> impl Iterator<Item = (&u64, &ChunkId)> {
        self.disks().flat_map(|disk| &disk.indexes)
    }

    pub fn disks(&self) -> impl Iterator<Item = &Disk> {
        self.disk.iter().chain(self.volumes.iter().map(|volume| &volume.disk))
    }

    /// A line with the format's version and a checksum, then JSON.
    pub(super) fn encode(&self) -> Result<String, serde_json::Error> {
        let body = serde_json::to_string_pretty(self)? + "\n";
        let version = match self.detached_volume() {
            Some(_) => FORMAT_CONTAINERS,
            None if !self.uploads.is_empty() => FORMAT_UPLOADS,
            None if self.container => FORMAT_CONTAINERS,
            None if self.volumes.is_empty() && self.tpm.is_none() => FORMAT_ONE_DISK,
            None => FORMAT_VOLUMES_AND_TPM,
        };
        Ok(format!("{MAGIC} {version} {}\n{body}", ChunkId::of(body.as_bytes()).as_str()))
    }

    /// The error completes the sentence "the manifest ...".
    pub(super) fn decode(bytes: &[u8]) -> Result<Manifest, String> {
        let text = String::from_utf8_lossy(bytes);
        let (first_line, body) = text.split_once('\n').unwrap_or_default();
        let words = Vec::from_iter(first_line.split(' '));
        match (words.as_slice(), words.get(1).and_then(|version| version.parse().ok())) {
            ([MAGIC, _, checksum], Some(FORMAT_ONE_DISK..=FORMAT_LATEST))
                if *checksum == ChunkId::of(body.as_bytes()).as_str() => {}
            ([MAGIC, ..], Some(version)) if version > FORMAT_LATEST => {
                return Err(format!("has format {version}, which needs a newer release"));
            }
            _ => return Err("is damaged: its checksum is wrong".to_owned()),
        }
        let manifest: Manifest = serde_json::from_str(body).map_err(|error| format!("is damaged: {error}"))?;
        let is_valid = manifest.disks().all(Disk::is_valid);
        match is_valid {
            true => Ok(manifest),
            false => Err("is damaged: the size of its disk or an offset is out of range".to_owned()),
        }
    }
}

impl Disk {
    pub(super) fn is_valid(&self) -> bool {
        (1..=DISK_BYTES_MAX).contains(&self.bytes)
            && self.indexes.keys().all(|offset| offset.is_multiple_of(SEGMENT_BYTES) && *offset < self.bytes)
    }
}

/// The value of `created` for a backup that starts now.
pub fn now() -> String {
    rfc3339(now_ms())
}

pub fn now_ms() -> u64 {
    blixard_util::clock::system_millis().unwrap_or_default()
}

pub fn parse_ms(time: &str) -> Option<u64> {
    time.parse::<jiff::Timestamp>().ok()?.as_millisecond().try_into().ok()
}

/// Some file systems have no colons in names.
pub fn backup_name(subject: &str, created: &str) -> String {
    format!("{subject}@{}", created.replace([':', '-'], ""))
}

pub fn subject_of(backup: &str) -> &str {
    backup.split('@').next().unwrap_or_default()
}

pub(super) fn time_of(backup: &str) -> &str {
    backup.rsplit('@').next().unwrap_or_default()
}

/// No VM has an underscore in its name.
pub(super) fn volume_subject(name: &str) -> String {
    format!("volume_{name}")
}

pub fn print_index(index: &Index) -> String {
    index.iter().map(|(offset, id)| format!("{offset} {}\n", id.as_str())).collect()
}

/// Parses the `OFFSET SHA256` lines of the segment at this offset.
pub(super) fn parse_index(bytes: &[u8], segment: u64) -> Option<Index> {
    let entry = |line: &str| {
        let (offset, id) = line.split_once(' ')?;
        let offset = offset.parse::<u64>().ok()?;
        let is_placed = offset.is_multiple_of(CHUNK_BYTES) && offset - offset % SEGMENT_BYTES == segment;
        Some((offset, ChunkId::try_from(id.to_owned()).ok()?)).filter(|_| is_placed)
    };
    str::from_utf8(bytes).ok()?.lines().map(entry).collect()
}

/// A volume's settings, as `save` gives them and `restore` takes them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedVolume {
    pub name: String,
    pub(super) serial: String,
    pub(super) size: u64,
    pub(super) iops: u32,
    pub(super) bandwidth: u64,
    /// None for that of its VM's first disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) storage: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_changed_or_missing_byte_of_a_manifest_is_detected() {
        let manifest = Manifest {
            name: Some("web".to_owned()),
            created: "2026-01-01T00:00:00.000Z".to_owned(),
            spec: "image=tiny disk=1G".to_owned(),
            disk: Some(Disk { bytes: 1 << 30, indexes: [(SEGMENT_BYTES, ChunkId::of(b""))].into() }),
            ..Manifest::default()
        };
        let text = manifest.encode().unwrap();
        assert_eq!(Manifest::decode(text.as_bytes()).unwrap(), manifest);
        for at in 0..text.len() {
            let mut changed = text.clone().into_bytes();
            changed[at] ^= 1;
            assert!(Manifest::decode(&changed).is_err() && Manifest::decode(&text.as_bytes()[..at]).is_err(), "{at}");
        }
        assert!(Manifest::decode(text.replacen(" 1 ", " 5 ", 1).as_bytes()).unwrap_err().contains("newer release"));
    }

    #[test]
    fn every_field_of_a_stored_manifest_is_read() {
        let stored = include_str!("../../tests/releases/full-manifest");
        assert_eq!(Manifest::decode(stored.as_bytes()).unwrap().encode().unwrap(), stored);
    }

    #[test]
    fn the_chunks_of_uploads_are_kept_and_need_a_newer_format() {
        let chunk = ChunkId::of(b"port 6379");
        let manifest = Manifest { spec: "image=redis".to_owned(), container: true, ..Manifest::default() };
        assert!(manifest.encode().unwrap().starts_with("blixard-vm-backup 3 "));
        let text = Manifest { uploads: vec![chunk.clone()], ..manifest }.encode().unwrap();
        assert!(text.starts_with("blixard-vm-backup 4 "));
        assert_eq!(Vec::from_iter(Manifest::decode(text.as_bytes()).unwrap().files()), [&chunk]);
    }

    #[test]
    fn an_index_has_only_aligned_chunks_of_its_segment() {
        let line = |offset: u64| format!("{offset} {}\n", ChunkId::of(b"").as_str());
        assert_eq!(parse_index((line(0) + &line(CHUNK_BYTES)).as_bytes(), 0).unwrap().len(), 2);
        for invalid in [line(1), line(SEGMENT_BYTES), "0 ../../file\n".to_owned()] {
            assert_eq!(parse_index(invalid.as_bytes(), 0), None, "{invalid}");
        }
    }
}
