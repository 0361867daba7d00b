//! What backups and restores ask about a volume.

use blixard_client::view::{Volume, VolumeState};
use blixard_client::{Cluster, Error};

pub(super) async fn find(client: &Cluster, name: &str) -> Result<Option<Volume>, Error> {
    client.find(&format!("volumes/{name}")).await
}

pub(super) fn identity(volume: &Volume) -> &str {
    volume.identity.as_ref().unwrap_or(&volume.directory)
}

/// A restore has put it in the place of a missing volume.
pub(super) fn has_inherited_identity(volume: &Volume) -> bool {
    identity(volume) != volume.directory
}

pub(super) fn is_missing(volume: &Volume) -> bool {
    volume.state == VolumeState::Missing
}

/// An interrupted restore leaves it so.
pub(super) fn is_blank(volume: &Volume) -> bool {
    volume.state == VolumeState::Failed
}

/// A detached volume's data changes only together with its record.
pub(super) fn data_version(volume: &Volume) -> String {
    format!("{}-{}-{}", volume.directory, volume.version, volume.changed)
}
