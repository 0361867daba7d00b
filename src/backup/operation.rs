//! The client's end of a backup or restore operation. Dropping it cancels the operation.

use super::explained;
use super::manifest::{SavedContainer, SavedVolume};
use blixard_client::Cluster;
use blixard_command::failure::{Failure, at};
use blixard_ninep::client::{ClientError, ClientFile};
use blixard_ninep::linux::open;
use blixard_text::attrs;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

pub(super) struct Operation {
    file: ClientFile,
    path: String,
    /// The volumes to read or write.
    pub volumes: Vec<SavedVolume>,
    /// A restore writes only the volumes.
    pub(super) keeps_disk: bool,
}

/// Where the data of an operation is.
#[derive(Default, Deserialize)]
pub(super) struct Subject {
    pub vm: u64,
    pub snapshot: Option<String>,
    pub version: Option<String>,
    /// The snapshot that the plan has kept from its last backup.
    pub(super) base: Option<String>,
    pub(super) base_version: Option<String>,
    #[serde(default)]
    pub volumes: Vec<SavedVolume>,
    #[serde(default)]
    pub(super) keeps_disk: bool,
    /// Those of its volumes, by name.
    #[serde(default)]
    pub identities: BTreeMap<String, String>,
    pub(super) container: Option<SavedContainer>,
}

pub fn parse_json<T: DeserializeOwned>(path: &str, bytes: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(bytes).map_err(|error| at(path)(ClientError::Protocol(error.to_string())))
}

impl Operation {
    /// Writes the verb with those attributes that have a value.
    pub async fn start(
        client: &Cluster,
        path: &str,
        verb: &str,
        attributes: &[(&str, Option<&str>)],
    ) -> Result<(Operation, Subject), Failure> {
        let words = attributes.iter().filter_map(|(key, value)| Some(format!(" {key}={}", attrs::quote((*value)?))));
        let line = format!("{verb}{}\n", words.collect::<String>());
        explained(client, async {
            let file = client.ninep().open(path, open::READ_WRITE).await.map_err(at(path))?;
            file.write(0, line.as_bytes()).await.map_err(at(path))?;
            let mut subject: Subject = parse_json(path, &file.read(0).await.map_err(at(path))?)?;
            let volumes = std::mem::take(&mut subject.volumes);
            Ok((Operation { file, path: path.to_owned(), volumes, keeps_disk: subject.keeps_disk }, subject))
        })
        .await
    }

    /// Fails with the operation's error, if it has one.
    pub(super) async fn finish(self) -> Result<(), Failure> {
        self.file.write(0, b"finish\n").await.map_err(at(&self.path))
    }
}
