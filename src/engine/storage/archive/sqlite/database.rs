//! Blocking operations on a database file, on connections of their own: creating, checking and shrinking it.

use super::{private, rows};
use crate::storage::archive::store::StoreError;
use rusqlite::{Connection, OpenFlags};
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The version of the tables, in SQLite's `user_version`.
pub(super) const SCHEMA_VERSION: u32 = 1;
/// Free space is reused, and only returned to the file system if it exceeds this and a quarter of the file.
const FREE_BYTES_KEPT: u64 = 16 << 20;
/// The most pages returned at once, which bounds the delay of the next write.
const SHRINK_PAGES_MAX: u32 = 4096;

/// Creates an empty database. SQLite gives the files beside it the same mode.
pub(super) fn create(path: &Path) -> Result<(), StoreError> {
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    let connection = Connection::open(path)?;
    // hiqlite sets `auto_vacuum` after the first page is written, when it has no effect. It syncs the file later.
    connection.execute_batch(&format!(
        "PRAGMA auto_vacuum = INCREMENTAL; PRAGMA synchronous = OFF; BEGIN; PRAGMA user_version = {SCHEMA_VERSION};
         {} {} COMMIT;",
        private::SCHEMA,
        rows::SCHEMA
    ))?;
    Ok(())
}

/// Opens an existing database whose tables this release knows.
pub(super) fn open(path: &Path) -> Result<Connection, StoreError> {
    let connection = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    match connection.pragma_query_value(None, "user_version", |row| row.get::<_, i64>(0))? {
        version if version == i64::from(SCHEMA_VERSION) => Ok(connection),
        version @ 1..=255 => {
            Err(StoreError::Version(format!("its tables have version {version}, and this one reads {SCHEMA_VERSION}")))
        }
        _ => Err(StoreError::Damaged("it is not a history database".to_owned())),
    }
}

/// Opens a connection that keeps seeing the present contents. Later writes collect in the WAL until it is closed.
pub(super) fn open_snapshot(path: &Path) -> Result<Connection, StoreError> {
    let connection = open(path)?;
    connection.execute_batch("BEGIN")?;
    // A transaction takes its snapshot at its first read.
    connection.query_row("SELECT count(*) FROM sqlite_schema", [], |_count| Ok(()))?;
    Ok(connection)
}

/// Reads a whole database, and checks its structure and its checksums.
pub(super) fn verify(path: &Path) -> Result<(), StoreError> {
    let connection = open(path)?;
    let verdict: String = connection.pragma_query_value(None, "quick_check", |row| row.get(0))?;
    if verdict != "ok" {
        let first_fault = verdict.lines().find(|line| !line.starts_with('*')).unwrap_or_default();
        return Err(StoreError::Damaged(format!("its structure is invalid: {first_fault}")));
    }
    private::verify(&connection)
}

/// The space in a database.
pub(super) struct Space {
    pub(super) used_bytes: u64,
    free_bytes: u64,
}

impl Space {
    pub(super) fn of(connection: &Connection) -> Result<Space, StoreError> {
        let read = |name| connection.pragma_query_value(None, name, |row| row.get::<_, u32>(0)).map(u64::from);
        let (page_bytes, pages, free) = (read("page_size")?, read("page_count")?, read("freelist_count")?);
        Ok(Space { used_bytes: pages.saturating_sub(free) * page_bytes, free_bytes: free * page_bytes })
    }

    pub(super) fn is_wasteful(&self) -> bool {
        self.free_bytes > FREE_BYTES_KEPT.max(self.used_bytes / 3)
    }
}

/// Returns some free pages to the file system. hiqlite allows no pragma in a write, so this runs between two.
pub(super) fn shrink(path: &Path) -> Result<(), StoreError> {
    let connection = open(path)?;
    // Each step of the statement frees one page.
    connection.pragma(None, "incremental_vacuum", SHRINK_PAGES_MAX, |_page| Ok(()))?;
    connection.pragma_query(None, "wal_checkpoint", |_counts| Ok(()))?;
    Ok(())
}
