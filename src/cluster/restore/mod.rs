//! `blixard cluster restore`: creates a new cluster from a backup, with this host as its only node.
//!
//! The CA and the Raft members' secret are new, so nodes of the old cluster cannot connect by mistake. An unusable
//! backup is rejected before anything is written.

pub(crate) mod database;

use super::bootstrap::{ClusterError, bootstrap_ca, check_no_cluster, hosts_of};
use super::ca::CaError;
use super::key::{keys_for_restore, missing_keys_warning};
use super::member_file;
use super::member_file::{Member, MemberError};
use blixard_engine::keyring::{KeyFileError, KeyRing};
use blixard_engine::storage::archive::{Position, StoreError};
use blixard_engine::storage::backup::{BackupError, BackupHeader};
use blixard_engine::storage::{backup, inputs};
use blixard_engine::{DataDir, DataDirError, first_snapshot, lock_data_dir, replay_offline_log};
use blixard_engine_log::{ChainHash, LogError, Snapshot, raft};
use blixard_engine_state::job::stored_input::StoredInput;
use blixard_engine_state::restore::FirstNode;
use blixard_engine_state::{ActualState, InputPart, Role, State};
use blixard_text::{Refusal, hex, time::rfc3339};
use blixard_util::clock::system_millis;
use bytes::Bytes;
use database::SourceDatabase;
use rustix::fs::{Mode, OFlags};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

pub struct RestoreRequest<'a> {
    /// A backup, or the data directory of a node.
    pub file: &'a Path,
    /// The new node's address.
    pub advertise: Option<&'a str>,
    /// Restore what is left of a damaged data directory.
    pub accept_loss: bool,
    /// Only verify the backup.
    pub check: bool,
    /// A file of exported cluster keys.
    pub key: Option<&'a Path>,
}

/// The reason that a restore failed. The messages include the remedy.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The backup file is unreadable or damaged.
    #[error("{}: {source}", .path.display())]
    Backup { path: PathBuf, source: BackupError },
    /// An argument is invalid, such as a name or an address.
    #[error("{0}")]
    Refused(Refusal),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error(transparent)]
    Ca(#[from] CaError),
    /// Bootstrapping failed: the address, the host name or the Raft members' secret.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Key(#[from] KeyFileError),
    #[error(
        "the history database in this data directory is unusable: {0}; use another member's directory or a backup, or \
         give --accept-loss to restore without the history, ended jobs and OpenTofu states that it has lost"
    )]
    DatabaseLost(String),
    #[error("cannot restore the history database: {0}")]
    Database(#[from] StoreError),
    /// The restored state violates an invariant.
    #[error("cannot create a cluster from this backup: {0}")]
    State(String),
    #[error("{0}: {1}")]
    Io(&'static str, std::io::Error),
}

/// Restores or checks the backup, and returns the text to print. `configured` supplies the data directory and the
/// node's name.
pub fn run(
    request: RestoreRequest<'_>,
    configured: impl FnOnce() -> Result<(PathBuf, String), String>,
) -> Result<String, RestoreError> {
    let RestoreRequest { file, advertise, accept_loss, check, key } = request;
    if file.join("manifests").is_dir() {
        return Err(RestoreError::Refused(Refusal::invalid(
            "invalid source: this directory has backups of VMs; use 'blixard backup restore', or to create a whole \
             cluster, name a file below its directory 'clusters'",
        )));
    }
    let keys = keys_for_restore(key, file)?;
    let RestoreSource { head, state, mut database, hashes, last } = match file.is_dir() {
        true => block_on(read_data_dir(file, accept_loss))??,
        false => read_backup(file).map_err(|source| RestoreError::Backup { path: file.to_owned(), source })?,
    };
    let warning = missing_input_warning(&state, &hashes) + &missing_keys_warning(&state, &keys);
    if check {
        if state.vms.iter().any(|vm| !vm.spec.is_diskless()) {
            warn("warning: this backup has the attributes of VMs, but not their disks; a backup plan saves those");
        }
        let last = last.map(|(term, index)| format!(", as of Raft term {term} and entry {index}"));
        let history = database.bytes().map(|bytes| format!(", {} KiB of history", bytes.div_ceil(1024)));
        let (history, last) = (history.unwrap_or_default(), last.unwrap_or_default());
        return Ok(format!("{}{history}{last}\n{warning}", describe_backup(&head, &state)));
    }
    let refused = |message: String| RestoreError::Refused(Refusal::invalid(message));
    let (data_dir, name) = configured().map_err(refused)?;
    let address = advertise.map(member_file::address).transpose().map_err(RestoreError::Refused)?;
    let address = address.unwrap_or_default();
    let now_ms = system_millis().map_err(|error| refused(error.to_string()))?;
    let first = FirstNode { name: &name, address: &address, release: env!("CARGO_PKG_VERSION"), now_ms };
    let (original, mut state) = (&state, state.restored(&first).map_err(RestoreError::Refused)?);
    // With a backup file, all keys come from the export. A data directory adds its own, which may have none.
    if !file.is_dir() {
        state.secrets.keys.record_export(keys.ids());
    }
    database.records.push(original.records_of_restore(&state).into());
    state.check().map_err(RestoreError::State)?;
    if !(hashes.is_empty() || file.is_file() || file.is_dir()) {
        return Err(refused(
            "invalid source: a backup with large job input is read twice; save it to a file".to_owned(),
        ));
    }
    check_no_cluster(&data_dir)?;
    let node = state.nodes.iter().next().map_or(0, |node| node.id.0);
    let member = Member {
        cluster: head.cluster.clone(),
        name: name.clone(),
        node,
        raft: 1,
        address,
        formed: true,
        worker: false,
        removed: state.nodes.removed_ids().collect(),
        peers: Vec::new(),
        voters: Vec::new(),
    };
    write_data_dir(&data_dir, &member, &state, &keys, database, (file, &hashes))?;
    if let Some(warning) = shared_disks_warning(&state) {
        warn(&warning);
    }
    if state.workspaces.iter().next().is_some() {
        warn(
            "warning: the OpenTofu states are those of the backup, so 'tofu apply' would create newer resources again",
        );
    }
    let hooks = if state.hooks.is_empty() { "" } else { PAUSED_HOOKS_WARNING };
    let plans = state.plans.iter().next().map_or("", |_| PAUSED_PLANS_WARNING);
    Ok(warning + hooks + plans + &report(&head, &state, &data_dir, &name))
}

/// Verifies a backup file.
pub fn check_backup(path: &Path) -> Result<(), RestoreError> {
    read_backup(path).map(drop).map_err(|source| RestoreError::Backup { path: path.to_owned(), source })
}

const PAUSED_PLANS_WARNING: &str =
    "warning: all backup plans are paused; once the disks are back, write resume to backups/NAME/ctl for each\n";
const PAUSED_HOOKS_WARNING: &str =
    "warning: all hooks are paused, in case this cluster is a copy; write resume to hooks/ID/ctl for each\n";

/// The verified contents of a backup or a data directory.
struct RestoreSource {
    head: BackupHeader,
    state: State,
    database: SourceDatabase,
    /// The hashes of the intact parts of job input.
    hashes: BTreeSet<String>,
    /// For a data directory, the term and index of the last Raft entry.
    last: Option<(u64, u64)>,
}

fn read_backup(from: &Path) -> Result<RestoreSource, BackupError> {
    let mut hashes = BTreeSet::new();
    let note = |part: Bytes| {
        hashes.insert(hex(Sha256::digest(part)));
        Ok(())
    };
    let opened = File::open(from)?;
    // The database is read again once everything is verified, which a pipe allows only through a temporary file.
    let (contents, mut database_file, offset) = if opened.metadata()?.is_file() {
        (backup::read_contents(&opened, std::io::sink(), note)?, opened, backup::DATABASE_OFFSET)
    } else {
        let spool = unnamed_file()?;
        (backup::read_contents(&opened, &spool, note)?, spool, 0)
    };
    database_file.seek(SeekFrom::Start(offset))?;
    let database = match contents.database {
        Some(header) => SourceDatabase::in_file(header, database_file),
        None if !contents.state.rules().has_archive() => SourceDatabase::default(),
        None => return Err(BackupError::Damaged("it lacks the history database".to_owned())),
    };
    Ok(RestoreSource { head: contents.header, state: contents.state, database, hashes, last: None })
}

fn unnamed_file() -> std::io::Result<File> {
    let (dir, flags) = (std::env::temp_dir(), OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC);
    let opened = rustix::fs::open(&dir, flags, Mode::RUSR | Mode::WUSR);
    let failed = |error| format!("cannot create a file in {}: {error}; save the backup to a file", dir.display());
    opened.map(File::from).map_err(|error| std::io::Error::other(failed(error)))
}

async fn read_data_dir(from: &Path, accept_loss: bool) -> Result<RestoreSource, RestoreError> {
    let log = from.join("log");
    if !raft::log_exists(&log) {
        let message = format!(
            "not found: there is no log in {}: specify a backup file, or the data directory of a node that was not a \
             worker",
            from.display()
        );
        return Err(RestoreError::Refused(Refusal::not_found(message)));
    }
    // Lock the directory, so that no node uses it meanwhile.
    let _lock = lock_data_dir(from)?;
    let replayed = replay_offline_log(&log, accept_loss).await?;
    // The directory has been changed, so say this even if the restore fails later.
    replayed.loss.iter().for_each(|loss| warn(loss));
    let (database, loss) = SourceDatabase::in_data_dir(from, &replayed).await?;
    match loss {
        Some(loss) if accept_loss => warn(&format!("warning: the history database is not complete: {loss}")),
        Some(loss) => return Err(RestoreError::DatabaseLost(loss)),
        None => {}
    }
    let state = State::clone(&replayed.state);
    let head = BackupHeader::of(&state).map_err(|error| RestoreError::Io("cannot read the data directory", error))?;
    let hashes = parts_in_dir(from, &state).map(|(part, _data)| part.sha256.clone()).collect();
    Ok(RestoreSource { head, state, database, hashes, last: Some(replayed.last) })
}

fn warn(message: &str) {
    let _printed = writeln!(std::io::stderr(), "{message}");
}

/// Runs one step that needs a runtime.
fn block_on<T>(step: impl Future<Output = T>) -> Result<T, RestoreError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    Ok(runtime.map_err(|error| RestoreError::Io("cannot create the runtime", error))?.block_on(step))
}

/// The parts of job input that are intact in a data directory.
fn parts_in_dir<'a>(data_dir: &'a Path, state: &'a State) -> impl Iterator<Item = (&'a InputPart, Bytes)> {
    let parts = state.jobs.stored_inputs().flat_map(|(_, stored)| stored.parts()).map(|held| &held.part);
    parts.filter_map(move |part| Some((part, inputs::read(&inputs::path(data_dir, part), part).ok()?)))
}

fn missing_input_warning(state: &State, hashes: &BTreeSet<String>) -> String {
    let is_whole = |stored: &StoredInput| stored.parts().all(|held| hashes.contains(&held.part.sha256));
    let jobs: Vec<String> =
        state.jobs.stored_inputs().filter(|(_, stored)| !is_whole(stored)).map(|(job, _)| job.to_string()).collect();
    match jobs.is_empty() {
        true => String::new(),
        false => format!("warning: these jobs lack some of their input and cannot be retried: {}\n", jobs.join(" ")),
    }
}

/// A rehearsal with production's configuration reaches production's storage.
fn shared_disks_warning(state: &State) -> Option<String> {
    let disks = state.vms.iter().filter(|vm| !vm.spec.is_diskless() && vm.volume.is_shared()).count();
    let volumes = state.volumes.iter().filter(|volume| volume.shared_storage.is_some()).count();
    if disks + volumes == 0 {
        return None;
    }
    Some(format!(
        "warning: the disks in shared storage or Ceph (VMs: {disks}, volumes: {volumes}) are the originals, not \
         copies, so this cluster can overwrite and delete them; for a rehearsal, use a host that reaches neither"
    ))
}

/// Copies the stored input of jobs. The source is read a second time, because it may not fit in memory and nothing may
/// be written before all of it is verified.
fn restore_inputs(data_dir: &Path, state: &State, from: &Path) -> Result<(), RestoreError> {
    let failed = |error| RestoreError::Io("cannot restore the input of jobs", error);
    let blobs = inputs::open(data_dir).map_err(failed)?;
    let runtime = tokio::runtime::Builder::new_current_thread().build().map_err(failed)?;
    let put = |data: Bytes| runtime.block_on(blobs.put(data)).map(drop);
    if from.is_dir() {
        return parts_in_dir(from, state).try_for_each(|(_, data)| put(data)).map_err(failed);
    }
    let read = backup::read_contents(File::open(from).map_err(failed)?, std::io::sink(), put);
    read.map(drop).map_err(|source| RestoreError::Backup { path: from.to_owned(), source })
}

/// `from` is the source, and `hashes` are those of its parts of job input.
fn write_data_dir(
    data_dir: &Path,
    member: &Member,
    state: &State,
    keys: &KeyRing,
    database: SourceDatabase,
    (from, hashes): (&Path, &BTreeSet<String>),
) -> Result<(), RestoreError> {
    let dir = DataDir::open(data_dir)?;
    let data_dir = dir.path();
    let log = data_dir.join("log");
    dir.stamp().raise(state.rules().number())?;
    if !hashes.is_empty() {
        restore_inputs(data_dir, state, from)?;
    }
    let (snapshot, chain) = first_snapshot(state);
    block_on(database.install(data_dir, Position { seq: snapshot.seq, digest: chain }))??;
    let result = bootstrap(data_dir, &log, member, (&snapshot, chain), keys);
    if result.is_err()
        && let Err(error) = std::fs::remove_dir_all(&log)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        blixard_util::warn!(%error, path = %log.display(), "cannot remove the partially created log");
    }
    result
}

fn bootstrap(
    data_dir: &Path,
    log: &Path,
    member: &Member,
    (snapshot, chain): (&Snapshot, ChainHash),
    keys: &KeyRing,
) -> Result<(), RestoreError> {
    let hosts = hosts_of(&member.address)?;
    // The old cluster's CA may be compromised, so the new cluster gets its own.
    member_file::set_aside_entry(data_dir, "ca")?;
    bootstrap_ca(data_dir, member, &hosts)?;
    if !keys.is_empty() {
        keys.write(&KeyRing::path(data_dir))?;
    }
    raft::create_from_snapshot(log, member.raft, snapshot, chain)?;
    // Write the member file last: without it the directory belongs to no cluster.
    Ok(member.write(data_dir)?)
}

fn describe_backup(head: &BackupHeader, state: &State) -> String {
    format!(
        "a complete backup of cluster '{}' at entry {} of {}, made by blixard {}: {} VMs, {} nodes, {} users, {} \
         images",
        head.cluster,
        head.seq,
        rfc3339(head.at_ms),
        head.release,
        state.vms.iter().len(),
        state.nodes.iter().len(),
        state.users.iter().len(),
        state.images.iter().len()
    )
}

fn report(head: &BackupHeader, state: &State, data_dir: &Path, node: &str) -> String {
    let failed =
        state.vms.iter().filter(|vm| vm.power.actual() == ActualState::Failed && vm.changed_seq == state.seq()).count();
    let admins: Vec<String> = state
        .users
        .iter()
        .filter(|user| user.role == Role::Admin)
        .map(|user| match user.uid {
            Some(uid) => format!("{} (uid {uid})", user.name),
            None => format!("{} (by certificate)", user.name),
        })
        .collect();
    let mut text = format!(
        "restored cluster '{}' at entry {} of {}, with '{node}' as its only node, in {}: {} VMs, {} users\n",
        head.cluster,
        head.seq,
        rfc3339(head.at_ms),
        data_dir.display(),
        state.vms.iter().len(),
        state.users.iter().len()
    );
    if failed > 0 {
        text.push_str(&format!(
            "{failed} VMs were assigned to nodes that are gone; they stay failed until you start them: see vms/list\n\
             make sure that the old nodes are never started again: they would run these VMs too\n"
        ));
    }
    text.push_str(&format!(
        "admins: {}\nto start it: blixard serve --data {}\n",
        admins.join(", "),
        data_dir.display()
    ));
    text
}
