//! The parts of `volumes/NAME/json` that backups and restores need.

use super::operation::parse_json;
use super::read_if_exists;
use blixard_client::Cluster;
use blixard_command::failure::Failure;
use serde::Deserialize;

#[derive(Deserialize)]
pub(super) struct VolumeJson {
    pub(super) name: String,
    pub(super) state: String,
    pub(super) vm: Option<u64>,
    pub(super) backup: bool,
    directory: String,
    identity: Option<String>,
    pub(super) size: u64,
    pub(super) iops: u32,
    pub(super) bandwidth: u64,
    pub(super) owner: String,
    pub(super) storage_name: String,
    version: u64,
    changed: String,
    pub(super) error: Option<String>,
}

impl VolumeJson {
    pub(super) async fn read(client: &Cluster, name: &str) -> Result<Option<VolumeJson>, Failure> {
        let path = format!("volumes/{name}/json");
        read_if_exists(client, &path).await?.map(|json| parse_json(&path, json.as_bytes())).transpose()
    }

    /// An older release gives only the directory.
    pub(super) fn identity(&self) -> &str {
        self.identity.as_ref().unwrap_or(&self.directory)
    }

    /// A restore has put it in the place of a missing volume.
    pub(super) fn has_inherited_identity(&self) -> bool {
        self.identity() != self.directory
    }

    pub(super) fn is_missing(&self) -> bool {
        self.state == "missing"
    }

    /// An interrupted restore leaves it so.
    pub(super) fn is_blank(&self) -> bool {
        self.state == "failed"
    }

    /// A detached volume's data changes only together with its record.
    pub(super) fn data_version(&self) -> String {
        format!("{}-{}-{}", self.directory, self.version, self.changed)
    }
}
