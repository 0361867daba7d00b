//! The archive's store on disk: SQLite, through hiqlite's external state machine.
//!
//! hiqlite commits each batch together with its [`Position`]. Its own sequence number counts the batches of this
//! database. A copy is installed by renaming it into place, because hiqlite's restore copies it twice more, rejects a
//! copy with fewer batches, and needs a database that still opens. A copy is made on a connection of its own, because
//! hiqlite's snapshot occupies its writer.

mod database;
mod directory;
mod errors;
mod guarded;
mod private;
mod rows;

pub use guarded::query_main;
pub use rows::SCHEMA;

use super::file::{ArchiveFile, size_and_hash};
use super::query::{Query, Rows};
use super::store::{ArchiveStore, OldestRows, PendingCopy, Position, Records, StoreError};
use async_trait::async_trait;
use blixard_engine_log::{DISK_RESUME_BYTES, check_disk_space};
use blixard_engine_state::{Job, JobId};
use blixard_text::Refusal;
use blixard_util::blocking;
use bytes::Bytes;
use database::{SCHEMA_VERSION, Space};
use directory::{Directory, Staged, database_in};
use hiqlite::external_state_machine::{
    CommitSequence, DeterministicSqliteOperation, ExternalCommit, ExternalDurability, ExternalError, ExternalSqlite,
    ExternalSqliteOptions, Sha256Digest,
};
use rusqlite::{Connection, Transaction};
use rustix::process::{getpid, getpriority_process, setpriority_process};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::{OwnedRwLockReadGuard, RwLock, RwLockReadGuard};

/// Connections for reads by key, which are short.
const READERS: usize = 2;

type Hiqlite = ExternalSqlite<Position, Operation>;

pub struct SqliteStore {
    directory: Arc<Directory>,
    /// None while closed.
    hiqlite: Arc<RwLock<Option<Hiqlite>>>,
    query_program: PathBuf,
}

impl std::fmt::Debug for SqliteStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("SqliteStore").field(&self.directory.path).finish()
    }
}

/// Work for hiqlite's writer thread.
enum Operation {
    Write(Vec<Records>),
    /// The thread takes the highest priority that it can get, nice -20 as root, and would starve the log and the
    /// guests. This gives it that of the process, and then fails, so that nothing is committed.
    ResetPriority,
}

impl DeterministicSqliteOperation for Operation {
    type Output = ();
    type Error = StoreError;
    const RECEIPT_CODEC: &'static str = "none";

    fn apply(self, transaction: &Transaction<'_>) -> Result<(), StoreError> {
        let Operation::Write(records) = self else {
            // On Linux, setpriority(2) without an id affects only the calling thread.
            let _best_effort = getpriority_process(Some(getpid())).and_then(|nice| setpriority_process(None, nice));
            return Err(StoreError::Unavailable("there is nothing to commit".to_owned()));
        };
        for record in records.iter().flat_map(|records| records.iter()) {
            if !private::write(transaction, record)? {
                rows::write(transaction, record)?;
            }
        }
        Ok(())
    }
}

impl SqliteStore {
    /// The store of a data directory. Nothing is read or created until it is opened.
    pub fn new(data_dir: &Path) -> SqliteStore {
        // This path leads to the running release even after its file has been replaced.
        let query_program = "/proc/self/exe".into();
        SqliteStore { directory: Arc::new(Directory::new(data_dir)), hiqlite: Arc::default(), query_program }
    }

    /// Names the `blixard` executable that runs queries, for a process that is another program.
    #[must_use]
    pub fn with_query_program(self, query_program: PathBuf) -> SqliteStore {
        SqliteStore { query_program, ..self }
    }

    /// The SQLite file.
    pub fn database_path(&self) -> PathBuf {
        database_in(&self.directory.current())
    }

    async fn opened(&self) -> Result<RwLockReadGuard<'_, Hiqlite>, StoreError> {
        RwLockReadGuard::try_map(self.hiqlite.read().await, Option::as_ref).map_err(|_empty| closed())
    }

    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Connection) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        self.opened().await?.read(move |connection| Ok(read(connection))).await?
    }

    async fn in_directory<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Directory) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let directory = self.directory.clone();
        blocking::run(move || work(&directory)).await.map_err(StoreError::Unavailable)?
    }

    async fn stage_empty(&self) -> Result<Staged, StoreError> {
        let staged = self.in_directory(|directory| {
            let staged = directory.stage()?;
            database::create(&database_in(&staged.0))?;
            Ok(staged)
        });
        let staged = staged.await?;
        Hiqlite::adopt_existing_projection(options(&staged.0)).await?.shutdown().await?;
        Ok(staged)
    }

    /// Closes the database, replaces it if another is given, and opens it.
    async fn reopen(&self, staged: Option<Staged>, keep_old: bool) -> Result<Position, StoreError> {
        let mut slot = self.hiqlite.write().await;
        shut_down(slot.take()).await;
        let prepare = self.in_directory(move |directory| {
            if let Some(staged) = &staged {
                directory.promote(staged, keep_old)?;
            }
            database::open(&database_in(&directory.current()))?;
            Ok(directory.remove_dirty_marker()?)
        });
        prepare.await?;
        let opened = Hiqlite::open(options(&self.directory.current())).await;
        // hiqlite looks into every table as it connects, and reports a failure of that without its code.
        if matches!(opened, Err(ExternalError::Setup(_))) {
            self.in_directory(|directory| database::verify(&database_in(&directory.current()))).await?;
        }
        let hiqlite = opened?;
        directory::make_markers_private(&self.directory.current())?;
        let position = hiqlite.last_applied().await?.map(|last| last.commit.coordinate).unwrap_or_default();
        let _rolled_back = commit(&hiqlite, Operation::ResetPriority, position).await;
        *slot = Some(hiqlite);
        Ok(position)
    }

    async fn shrink_if_wasteful(&self) -> Result<(), StoreError> {
        if self.read(Space::of).await?.is_wasteful() {
            self.in_directory(|directory| database::shrink(&database_in(&directory.current()))).await?;
        }
        Ok(())
    }
}

/// hiqlite stores the name, the codec and the limits on receipts, and rejects a database in which they differ.
fn options(dir: &Path) -> ExternalSqliteOptions {
    let mut options = ExternalSqliteOptions::new(dir, "blixard");
    options.durability = ExternalDurability::Full;
    options.read_pool_size = READERS;
    // Receipts serve retries. Here a failed write is followed by reading the position instead.
    options.receipt_retention = 1;
    options
}

async fn commit(hiqlite: &Hiqlite, operation: Operation, position: Position) -> Result<(), StoreError> {
    let batches = hiqlite.last_applied().await?.map_or(0, |last| last.commit.sequence.0);
    let (sequence, digest) = (CommitSequence(batches.saturating_add(1)), Sha256Digest::of(position.digest));
    let commit = ExternalCommit::new(sequence, position, digest, SCHEMA_VERSION.into(), 1);
    hiqlite.apply_committed(commit, operation).await?;
    Ok(())
}

async fn shut_down(hiqlite: Option<Hiqlite>) {
    if let Some(hiqlite) = hiqlite
        && let Err(error) = hiqlite.shutdown().await
    {
        blixard_util::warn!(%error, "the history database was not closed cleanly");
    }
}

fn closed() -> StoreError {
    StoreError::Unavailable("it is closed".to_owned())
}

/// The database as it was at one position.
struct Snapshot {
    connection: Connection,
    /// The files must not be replaced while the connection is open.
    _open: OwnedRwLockReadGuard<Option<Hiqlite>, Hiqlite>,
}

impl Snapshot {
    /// Blocking.
    fn copy(self, directory: &Directory, seq: u64) -> Result<ArchiveFile, StoreError> {
        // After a failure, this directory is removed with the partial copy and its journal.
        let staged = directory.stage()?;
        let (partial, path) = (database_in(&staged.0), directory.staging_path()?);
        self.connection.backup("main", &partial, None)?;
        drop(self);
        let (bytes, sha256) = size_and_hash(std::fs::File::open(&partial)?)?;
        directory::make_private(&partial)?;
        std::fs::rename(&partial, &path)?;
        Ok(ArchiveFile::new(path, seq, bytes, sha256))
    }
}

/// A copy that filled the disk would make the log's writes fail, and so stop the node.
fn check_space_for_copy(dir: &Path, bytes: u64) -> Result<(), StoreError> {
    let required = bytes.saturating_add(DISK_RESUME_BYTES);
    check_disk_space(dir, required).map_err(|_about_the_log| {
        StoreError::Refused(Refusal::no_space(format!(
            "no space left for a copy of the history database: it needs {} MiB; free some, or use another member",
            required.div_ceil(1 << 20)
        )))
    })
}

/// Moves a copy into a staged directory, and verifies it.
fn stage_copy(directory: &Directory, copy: &ArchiveFile) -> Result<Staged, StoreError> {
    if !copy.matches_hash()? {
        return Err(StoreError::Damaged("the copy does not match its hash".to_owned()));
    }
    let staged = directory.stage()?;
    let path = database_in(&staged.0);
    std::fs::rename(file_of(copy)?, &path)?;
    directory::make_private(&path)?;
    database::verify(&path)?;
    Ok(staged)
}

fn file_of(copy: &ArchiveFile) -> Result<PathBuf, StoreError> {
    copy.path().map(Path::to_owned).ok_or_else(|| StoreError::Damaged("the copy is not an SQLite file".to_owned()))
}

#[async_trait]
impl ArchiveStore for SqliteStore {
    fn location(&self) -> String {
        self.directory.path.display().to_string()
    }

    async fn open(&self) -> Result<Position, StoreError> {
        let exists = self.in_directory(|directory| {
            // The first use of the staging directory removes what the last run left there.
            directory.staging_path()?;
            Ok(database_in(&directory.current()).try_exists()?)
        });
        let staged = if exists.await? { None } else { Some(self.stage_empty().await?) };
        self.reopen(staged, false).await
    }

    async fn write(&self, records: Vec<Records>, position: Position) -> Result<(), StoreError> {
        commit(&*self.opened().await?, Operation::Write(records), position).await?;
        if let Err(error) = self.shrink_if_wasteful().await {
            blixard_util::warn!(%error, "cannot shrink the history database");
        }
        Ok(())
    }

    async fn export(&self, seq: u64) -> Result<ArchiveFile, StoreError> {
        self.start_export(seq).await?.await
    }

    async fn start_export(&self, seq: u64) -> Result<PendingCopy, StoreError> {
        let slot = self.hiqlite.clone().read_owned().await;
        let _open = OwnedRwLockReadGuard::try_map(slot, Option::as_ref).map_err(|_empty| closed())?;
        check_space_for_copy(&self.directory.path, self.bytes())?;
        let path = self.database_path();
        let snapshot = self.in_directory(move |_| Ok(Snapshot { connection: database::open_snapshot(&path)?, _open }));
        let (snapshot, directory) = (snapshot.await?, self.directory.clone());
        Ok(Box::pin(async move {
            blocking::run(move || snapshot.copy(&directory, seq)).await.map_err(StoreError::Unavailable)?
        }))
    }

    async fn verify(&self, copy: &ArchiveFile) -> Result<(), StoreError> {
        let path = file_of(copy)?;
        self.in_directory(move |_| database::verify(&path)).await
    }

    async fn staging_path(&self) -> Result<PathBuf, StoreError> {
        self.in_directory(|directory| Ok(directory.staging_path()?)).await
    }

    async fn replace(&self, copy: Option<ArchiveFile>, keep_old: bool) -> Result<Position, StoreError> {
        let staged = match copy {
            Some(copy) => self.in_directory(move |directory| stage_copy(directory, &copy)).await?,
            None => self.stage_empty().await?,
        };
        self.reopen(Some(staged), keep_old).await
    }

    async fn close(&self) {
        shut_down(self.hiqlite.write().await.take()).await;
    }

    async fn jobs(&self, ids: Vec<JobId>) -> Result<Vec<Job>, StoreError> {
        self.read(move |connection| ids.iter().filter_map(|id| private::job(connection, *id).transpose()).collect())
            .await
    }

    async fn part(&self, blob: u64, index: u32) -> Result<Option<Bytes>, StoreError> {
        self.read(move |connection| private::part(connection, blob, index)).await
    }

    async fn query(&self, query: Query) -> Result<Rows, StoreError> {
        // The query opens the files by name, so they must not be replaced meanwhile.
        let _open = self.opened().await?;
        guarded::run(&self.query_program, &self.database_path(), query).await
    }

    async fn oldest_rows(&self, count: u64) -> Result<Option<OldestRows>, StoreError> {
        self.read(move |connection| Ok(rows::oldest(connection, count)?)).await
    }

    async fn public_bytes(&self) -> Result<u64, StoreError> {
        self.read(|connection| Ok(Space::of(connection)?.used_bytes.saturating_sub(private::bytes(connection)?))).await
    }

    fn bytes(&self) -> u64 {
        let database = self.database_path();
        let files = [database.with_extension("sqlite-wal"), database];
        files.iter().filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
    }
}
