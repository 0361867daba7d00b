//! The private tables, which queries cannot see: evicted jobs, and the parts of OpenTofu states.
//!
//! SQLite does not detect a changed byte inside a value, so each row has a checksum of its key and its data.

use crate::storage::archive::store::StoreError;
use blixard_engine_state::{ArchiveRecord, Job, JobId};
use bytes::Bytes;
use rusqlite::{Connection, OptionalExtension, Row, params};
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(super) const SCHEMA: &str = "
    CREATE TABLE private_jobs (id INTEGER PRIMARY KEY, checksum INTEGER NOT NULL, data BLOB NOT NULL);
    CREATE TABLE private_parts (
        blob INTEGER NOT NULL, part INTEGER NOT NULL, checksum INTEGER NOT NULL, data BLOB NOT NULL,
        PRIMARY KEY (blob, part)
    );";

#[derive(Debug, Clone, Copy)]
enum Key {
    Job(JobId),
    Part { blob: u64, index: u32 },
}

impl Key {
    fn checksum(self, data: &[u8]) -> i64 {
        let seed = match self {
            Key::Job(id) => id.0,
            Key::Part { blob, index } => blob.rotate_left(32) ^ u64::from(index),
        };
        xxh3_64_with_seed(data, seed).cast_signed()
    }

    /// The data of a row that starts with its checksum and its data.
    fn checked_data(self, row: &Row<'_>) -> Result<Vec<u8>, StoreError> {
        let (checksum, data): (i64, Vec<u8>) = (row.get(0)?, row.get(1)?);
        if checksum == self.checksum(&data) {
            return Ok(data);
        }
        Err(StoreError::Damaged(match self {
            Key::Job(id) => format!("job {id} does not match its checksum"),
            Key::Part { blob, index } => format!("part {index} of OpenTofu state {blob} does not match its checksum"),
        }))
    }
}

/// Writes a private record. Returns false for a public one.
pub(super) fn write(connection: &Connection, record: &ArchiveRecord) -> Result<bool, StoreError> {
    match record {
        ArchiveRecord::PutJob(job) => {
            let data = job.encode();
            let mut insert = connection.prepare_cached("INSERT OR REPLACE INTO private_jobs VALUES (?, ?, ?)")?;
            insert.execute(params![job.id.0.cast_signed(), Key::Job(job.id).checksum(&data), data])?;
        }
        ArchiveRecord::DropJob(id) => {
            connection.prepare_cached("DELETE FROM private_jobs WHERE id = ?")?.execute([id.0.cast_signed()])?;
        }
        ArchiveRecord::PutPart { blob, index, bytes } => {
            let data: &[u8] = bytes;
            let checksum = Key::Part { blob: *blob, index: *index }.checksum(data);
            let mut insert = connection.prepare_cached("INSERT OR REPLACE INTO private_parts VALUES (?, ?, ?, ?)")?;
            insert.execute(params![blob.cast_signed(), index, checksum, data])?;
        }
        ArchiveRecord::DropBlob(blob) => {
            connection.prepare_cached("DELETE FROM private_parts WHERE blob = ?")?.execute([blob.cast_signed()])?;
        }
        _public => return Ok(false),
    }
    Ok(true)
}

pub(super) fn job(connection: &Connection, id: JobId) -> Result<Option<Job>, StoreError> {
    let mut select = connection.prepare_cached("SELECT checksum, data FROM private_jobs WHERE id = ?")?;
    let data = select.query_row([id.0.cast_signed()], |row| Ok(Key::Job(id).checked_data(row))).optional()?;
    let decode = |data: Vec<u8>| {
        Job::decode(&data).map_err(|error| StoreError::Damaged(format!("cannot decode job {id}: {error}")))
    };
    data.transpose()?.map(decode).transpose()
}

pub(super) fn part(connection: &Connection, blob: u64, index: u32) -> Result<Option<Bytes>, StoreError> {
    let key = Key::Part { blob, index };
    let mut select =
        connection.prepare_cached("SELECT checksum, data FROM private_parts WHERE blob = ? AND part = ?")?;
    let data = select.query_row(params![blob.cast_signed(), index], |row| Ok(key.checked_data(row))).optional()?;
    Ok(data.transpose()?.map(Bytes::from))
}

/// Checks every row against its checksum.
pub(super) fn verify(connection: &Connection) -> Result<(), StoreError> {
    let id = |row: &Row<'_>| row.get::<_, i64>(2).map(i64::cast_unsigned);
    verify_rows(connection, "SELECT checksum, data, id FROM private_jobs", |row| Ok(Key::Job(JobId(id(row)?))))?;
    verify_rows(connection, "SELECT checksum, data, blob, part FROM private_parts", |row| {
        Ok(Key::Part { blob: id(row)?, index: row.get(3)? })
    })
}

fn verify_rows(
    connection: &Connection,
    select: &str,
    key_of: impl Fn(&Row<'_>) -> rusqlite::Result<Key>,
) -> Result<(), StoreError> {
    let mut select = connection.prepare(select)?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        key_of(row)?.checked_data(row)?;
    }
    Ok(())
}

/// The space that the private tables use.
pub(super) fn bytes(connection: &Connection) -> Result<u64, StoreError> {
    let select = "SELECT coalesce(sum(pgsize), 0) FROM dbstat WHERE aggregate = TRUE
                  AND name IN (SELECT name FROM sqlite_schema WHERE tbl_name IN ('private_jobs', 'private_parts'))";
    Ok(connection.query_row(select, [], |row| row.get::<_, i64>(0))?.cast_unsigned())
}
