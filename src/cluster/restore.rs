//! `blixard restore`: a new cluster from a backup, with this machine as its only node.
//!
//! The authority and the secret of Raft's members are new: nothing of the old cluster gets in here by mistake. A file
//! that can't be used is refused before anything is written. Knows `ca`, `clock`, `cluster`, `member` and `engine`.

use super::bootstrap::{ClusterError, InitArgs, bootstrap_ca, check_no_cluster, hosts_of};
use super::ca::CaError;
use super::member_file;
use super::member_file::{Member, MemberError};
use crate::engine::log::{LogError, raft};
use crate::engine::state::restore::FirstNode;
use crate::engine::state::{ActualState, Role, State};
use crate::engine::storage::backup;
use crate::engine::storage::backup::{BackupError, BackupHeader};
use crate::engine::{DataDir, DataDirError, first_snapshot, lock_data_dir, replay_offline_log};
use crate::text::{Refusal, time::rfc3339};
use crate::util::clock::system_millis;
use clap::Args;
use std::fs::File;
use std::path::{Path, PathBuf};

/// What to restore, and as what.
#[derive(Debug, Clone, Args)]
pub struct RestoreArgs {
    /// The backup: cat /n/blixard/backup > FILE; or the data folder of a node whose cluster is gone for good
    file: PathBuf,
    /// Where and as what
    #[command(flatten)]
    first: InitArgs,
    /// Of a data folder whose log is damaged: go on with what is left. The folder is changed by that: keep a copy
    #[arg(long)]
    accept_loss: bool,
    /// Only say whether it is whole, and what is in it
    #[arg(long, conflicts_with_all = ["node", "advertise"])]
    check: bool,
}

/// Why it can't be done. Each message says what would be right.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The file.
    #[error("{}: {source}", .path.display())]
    Backup {
        /// Which.
        path: PathBuf,
        /// What is wrong with it.
        source: BackupError,
    },
    /// A name or an address.
    #[error("{0}")]
    Refused(Refusal),
    /// The data folder.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The member file.
    #[error(transparent)]
    Member(#[from] MemberError),
    /// The authority.
    #[error(transparent)]
    Ca(#[from] CaError),
    /// An address, the machine's name, or the secret of Raft's members.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The store.
    #[error(transparent)]
    Log(#[from] LogError),
    /// What came of it can't be.
    #[error("the backup can't be made a cluster's beginning: {0}")]
    State(String),
    /// The system.
    #[error("{0}: {1}")]
    Io(&'static str, std::io::Error),
}

/// Does it; the answer is what to print. `configured` gives the data folder and the node's name.
///
/// # Errors
/// See [`RestoreError`].
pub fn run(
    arguments: &RestoreArgs,
    configured: impl FnOnce(&InitArgs) -> Result<(PathBuf, String), String>,
) -> Result<String, RestoreError> {
    let RestoreArgs { file, first, accept_loss, check } = arguments;
    let (head, state, last) = read_source(file, *accept_loss)?;
    if *check {
        let last = last.map(|(term, index)| format!(", to which term {term} and entry {index} of Raft have led"));
        return Ok(format!("{}{}\n", describe_backup(&head, &state), last.unwrap_or_default()));
    }
    let refused = |message: String| RestoreError::Refused(Refusal::invalid(message));
    let (data_dir, name) = configured(first).map_err(refused)?;
    let address = first.advertise.as_deref().map(member_file::address).transpose().map_err(RestoreError::Refused)?;
    let address = address.unwrap_or_default();
    let now_ms = system_millis().map_err(|error| refused(error.to_string()))?;
    let first = FirstNode { name: &name, address: &address, release: env!("CARGO_PKG_VERSION"), now_ms };
    let state = state.restored(&first).map_err(RestoreError::Refused)?;
    state.check().map_err(RestoreError::State)?;
    check_no_cluster(&data_dir)?;
    let node = state.nodes().next().map_or(0, |node| node.id.0);
    let member = Member {
        cluster: head.cluster.clone(),
        name: name.clone(),
        node,
        raft: 1,
        address,
        formed: true,
        worker: false,
        removed: state.removed_node_ids().collect(),
        peers: Vec::new(),
    };
    write_data_dir(&data_dir, &member, &state)?;
    Ok(report(&head, &state, &data_dir, &name))
}

/// What there is to begin from; of a data folder also term and index of Raft's last entry.
type RestoreSource = (BackupHeader, State, Option<(u64, u64)>);

fn read_source(from: &Path, accept_loss: bool) -> Result<RestoreSource, RestoreError> {
    let damaged = |source| RestoreError::Backup { path: from.to_owned(), source };
    let log = from.join("log");
    if from.is_dir() && !raft::log_exists(&log) {
        let message = format!(
            "not found: there is no log in {}: name the data folder of a node that was no worker, or a file with a backup",
            from.display()
        );
        return Err(RestoreError::Refused(Refusal::not_found(message)));
    }
    if !from.is_dir() {
        let opened = File::open(from).map_err(|error| damaged(error.into()))?;
        return backup::read(opened).map(|(head, state)| (head, state, None)).map_err(damaged);
    }
    // No node uses it meanwhile.
    let _lock = lock_data_dir(from)?;
    let failed = |error| RestoreError::Io("what the folder has can't be read", error);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    let (state, last) = runtime.block_on(replay_offline_log(&log, accept_loss))?;
    Ok((BackupHeader::of(&state).map_err(failed)?, State::clone(&state), Some(last)))
}

fn write_data_dir(data_dir: &Path, member: &Member, state: &State) -> Result<(), RestoreError> {
    let dir = DataDir::open(data_dir)?;
    let data_dir = dir.path();
    let log = data_dir.join("log");
    dir.stamp().raise(state.rules())?;
    let result = bootstrap(data_dir, &log, member, state);
    if result.is_err()
        && let Err(error) = std::fs::remove_dir_all(&log)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(%error, path = %log.display(), "what was begun of a log can't be removed");
    }
    result
}

fn bootstrap(data_dir: &Path, log: &Path, member: &Member, state: &State) -> Result<(), RestoreError> {
    let hosts = hosts_of(&member.address)?;
    // The old cluster's authority may be in other hands by now: this one has its own.
    member_file::set_aside_entry(data_dir, "ca")?;
    bootstrap_ca(data_dir, member, &hosts)?;
    let (snapshot, chain) = first_snapshot(state);
    raft::create_from_snapshot(log, member.raft, &snapshot, chain)?;
    // The member file comes last: without it the folder belongs to no cluster.
    Ok(member.write(data_dir)?)
}

fn describe_backup(head: &BackupHeader, state: &State) -> String {
    format!(
        "a whole backup of cluster '{}' at entry {} of {}, made by blixard {}: {} VMs, {} nodes, {} users, {} images",
        head.cluster,
        head.seq,
        rfc3339(head.at_ms),
        head.release,
        state.vms().len(),
        state.nodes().len(),
        state.users().len(),
        state.images().len()
    )
}

fn report(head: &BackupHeader, state: &State, data_dir: &Path, node: &str) -> String {
    let failed = state.vms().filter(|vm| vm.actual == ActualState::Failed && vm.changed_seq == state.seq()).count();
    let admins: Vec<String> = state
        .users()
        .filter(|user| user.role == Role::Admin)
        .map(|user| match user.uid {
            Some(uid) => format!("{} (uid {uid})", user.name),
            None => format!("{} (by certificate)", user.name),
        })
        .collect();
    let mut text = format!(
        "cluster '{}' begins again after entry {} of {} with node '{node}' alone, in {}: {} VMs, {} users\n",
        head.cluster,
        head.seq,
        rfc3339(head.at_ms),
        data_dir.display(),
        state.vms().len(),
        state.users().len()
    );
    if failed > 0 {
        text.push_str(&format!(
            "{failed} VMs were to run on nodes that are no more; they are failed until somebody starts them: vms/list\n\
             see to it that the old nodes are not started any more: they would run them, too\n"
        ));
    }
    text.push_str(&format!(
        "its admins: {}\nstart it: blixard serve --data {}\n",
        admins.join(", "),
        data_dir.display()
    ));
    text
}
