//! The history database in a restore: finds it in the source, and installs it at the restored state.

use blixard_engine::OfflineState;
use blixard_engine::storage::archive::{ArchiveFile, ArchiveStore, Position, Records, SqliteStore, StoreError};
use blixard_engine::storage::backup::DatabaseHeader;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// What the source has of the database. The default is nothing, as before the rules that introduced it.
#[derive(Default)]
pub(crate) struct SourceDatabase {
    copy: Option<(DatabaseHeader, Box<dyn Read + Send>)>,
    /// The records that follow the copy.
    pub(crate) records: Vec<Records>,
}

impl SourceDatabase {
    /// `file` is positioned at the database's first byte.
    pub(crate) fn in_file(header: DatabaseHeader, file: File) -> SourceDatabase {
        SourceDatabase { copy: Some((header, Box::new(file))), records: Vec::new() }
    }

    /// The database of a stopped node, and the records that only its log has. The text, if any, says why the
    /// result lacks records.
    pub(crate) async fn in_data_dir(
        data_dir: &Path,
        replayed: &OfflineState,
    ) -> Result<(SourceDatabase, Option<String>), StoreError> {
        if !replayed.state.rules().has_archive() {
            return Ok((SourceDatabase::default(), None));
        }
        let store = SqliteStore::new(data_dir);
        let exported = export(&store, replayed).await;
        store.close().await;
        // The database may be intact, so `--accept-loss` must not discard it.
        if let Err(error @ (StoreError::Refused(_) | StoreError::Version(_))) = &exported {
            return Err(error.clone());
        }
        let seq = exported.as_ref().map_or(0, |(header, _)| header.seq);
        let floor = replayed.archive_floor;
        let loss = (seq < floor).then(|| match &exported {
            Err(error) => error.to_string(),
            Ok(_) if seq == 0 => "it is missing".to_owned(),
            Ok(_) => format!("it ends at entry {seq}, and the log starts after entry {floor}"),
        });
        let later = replayed.archive_records.iter().filter(|(entry, _)| *entry > seq);
        let records = later.map(|(_, records)| records.clone()).collect();
        Ok((SourceDatabase { copy: exported.ok(), records }, loss))
    }

    pub(crate) fn bytes(&self) -> Option<u64> {
        self.copy.as_ref().map(|(header, _)| header.bytes)
    }

    /// Makes it the database of this data directory. One that is already there is set aside.
    pub(crate) async fn install(self, data_dir: &Path, position: Position) -> Result<(), StoreError> {
        let store = SqliteStore::new(data_dir);
        let copy = match self.copy {
            Some((header, contents)) => Some(stage(&store, header, contents).await?),
            None => None,
        };
        store.replace(copy, true).await?;
        let written = store.write(self.records, position).await;
        store.close().await;
        written
    }
}

async fn export(
    store: &SqliteStore,
    replayed: &OfflineState,
) -> Result<(DatabaseHeader, Box<dyn Read + Send>), StoreError> {
    let mut position = store.open().await?;
    // The log has just been cut. The database follows it, so that the directory's node can still start.
    if replayed.loss.is_some() && position.seq > replayed.position.seq {
        position = replayed.position;
        store.write(Vec::new(), position).await?;
    }
    let copy = store.export(position.seq).await?;
    store.verify(&copy).await?;
    Ok((DatabaseHeader { seq: copy.seq, bytes: copy.bytes, sha256: copy.sha256 }, copy.reader()?))
}

async fn stage(store: &SqliteStore, header: DatabaseHeader, contents: impl Read) -> Result<ArchiveFile, StoreError> {
    let path = store.staging_path().await?;
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
    let copy = ArchiveFile::new(path, header.seq, header.bytes, header.sha256);
    io::copy(&mut contents.take(header.bytes), &mut file)?;
    Ok(copy)
}
