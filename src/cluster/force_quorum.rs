//! `blixard cluster force-quorum`: makes this node the only voter, when the others are gone for good.
//!
//! The node gets a new log that starts from its last state, a new Raft id and a new members' secret. So the dropped
//! voters, which may still be a majority of the old log, can neither reach nor replace it. The CA stays.

use crate::ca;
use crate::member_file::{Member, MemberError, Voter};
use crate::restore::database::SourceDatabase;
use blixard_engine::storage::archive::{Position, StoreError};
use blixard_engine::{DataDir, DataDirError, OfflineState, first_snapshot, replay_offline_log};
use blixard_engine_log::{LogError, raft};
use blixard_engine_state::{ArchiveRecord, Node, NodeId, NodeRole, State};
use blixard_ninep::identity::{Identity, IdentityError};
use blixard_peers::Peer;
use blixard_peers::rpc::{PeerRequest, PeerResponse, call};
use blixard_text::{Code, Refusal, time::rfc3339};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// What the command changes in the data directory.
const STORE: [&str; 3] = ["log", "history", "member.toml"];
/// The copy of those files, while they are being changed. It then gets a number in place of its extension.
const UNFINISHED: &str = "before-force-quorum.unfinished";

#[derive(Debug, thiserror::Error)]
pub enum ForceError {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error("cannot use the history database: {0}")]
    History(#[from] StoreError),
    #[error("this node's store is incomplete: {0}; run this on another voter, or see 'blixard cluster restore --help'")]
    Incomplete(String),
    #[error("cannot copy or replace the store: {0}")]
    Files(#[from] io::Error),
}

/// A forced quorum that has passed its checks. It holds the data directory's lock.
pub struct ForcedQuorum {
    dir: DataDir,
    member: Member,
    old: OfflineState,
    new: State,
    records: Vec<ArchiveRecord>,
    /// The other voters whose daemons have answered.
    answering: Vec<NodeId>,
}

/// Refuses to start a node whose store is only half replaced.
pub fn check_not_interrupted(data_dir: &Path) -> Result<(), Refusal> {
    if !data_dir.join(UNFINISHED).exists() {
        return Ok(());
    }
    Err(Refusal::busy("busy: 'blixard cluster force-quorum' was interrupted; run it again"))
}

impl ForcedQuorum {
    /// None if this node is the only voter already.
    pub async fn prepare(data_dir: &Path, hosts_are_off: bool) -> Result<Option<ForcedQuorum>, ForceError> {
        // This comes first, because opening would create a mistyped directory.
        if !data_dir.join(UNFINISHED).exists() {
            Member::read(data_dir)?;
        }
        let dir = DataDir::open(data_dir)?;
        undo_interrupted_run(dir.path())?;
        let member = Member::read(dir.path())?;
        if member.worker || !ca::has_authority_key(dir.path()) {
            return Err(Refusal::invalid(
                "invalid node: it has never been a voter, so it lacks the CA's key; run this on a voter, or create a \
                 new cluster from a learner's data directory with 'blixard cluster restore'",
            )
            .into());
        }
        let old = replay_offline_log(&dir.path().join("log"), false).await?;
        let own = NodeId(member.node);
        if old.state.other_voters(own).is_empty() {
            return Ok(None);
        }
        let answering = answering_voters(dir.path(), &member, &old.state).await?;
        check_has_no_majority(&old.state, own, &answering)?;
        if !hosts_are_off {
            check_has_no_shared_storage(&old.state)?;
        }
        let (new, records) = old.state.with_only_voter(own)?;
        new.check().map_err(ForceError::Incomplete)?;
        Ok(Some(ForcedQuorum { dir, member, old, new, records, answering }))
    }

    fn dropped(&self) -> Vec<&Node> {
        self.old.state.other_voters(NodeId(self.member.node))
    }

    /// What an admin must know before the change, as whole lines.
    pub fn consequences(&self) -> String {
        let state = &self.old.state;
        let mut text = format!("This makes {} the only voter, and drops these voters for good:\n", self.member.name);
        for node in self.dropped() {
            let vms = state.vms.count_on(node.id);
            let answers = if self.answering.contains(&node.id) { "; IT STILL ANSWERS" } else { "" };
            text += &format!("  {} at {}, with {vms} VMs{answers}\n", node.name, node.address);
        }
        if self.dir.path().join("log").join(raft::REJOIN_MARKER).exists() {
            text += "THIS NODE'S STORE IS KNOWN TO BE OUTDATED OR DAMAGED. Use another voter's if one has survived.\n";
        }
        let is_follower = |node: &&Node| node.role != NodeRole::Voter && node.id != NodeId(self.member.node);
        let followers = Vec::from_iter(state.nodes.iter().filter(is_follower));
        if let Some(first) = followers.first() {
            text += &format!(
                "The {} learners and workers, such as {}, go back to this log too, and stop the VMs that it lacks. If \
                 this node was down before the other voters, look for newer disks in their 'nodes/NAME/leaks' before \
                 you recover a VM.\n",
                followers.len(),
                first.name
            );
        }
        text + &format!(
            "The log here ends at entry {} of {}. Whatever was committed later is lost, such as new VMs, \
             OpenTofu states, and revocations of certificates and tokens.\n\
             If a dropped voter is only cut off, its VMs go on running there, and run twice once you recover them.\n",
            state.seq(),
            rfc3339(state.now().millis())
        )
    }

    /// Replaces the store, and returns the text to print.
    pub async fn carry_out(self) -> Result<String, ForceError> {
        let data_dir = self.dir.path();
        let (mut database, loss) = SourceDatabase::in_data_dir(data_dir, &self.old).await?;
        if let Some(loss) = loss {
            return Err(ForceError::Incomplete(format!("the history database lacks records: {loss}")));
        }
        let unfinished = save_store(data_dir)?;

        let member = self.new_member()?;
        let (snapshot, chain) = first_snapshot(&self.new);
        self.dir.stamp().raise(self.new.rules().number())?;
        database.records.push(self.records.clone().into());
        database.install(data_dir, Position { seq: snapshot.seq, digest: chain }).await?;
        // The secret goes too, and the next start generates one.
        remove_contents(&data_dir.join("log"))?;
        raft::create_from_snapshot(&data_dir.join("log"), member.raft, &snapshot, chain)?;
        member.write(data_dir)?;

        let saved = unfinished.with_extension(self.member.raft.to_string());
        fs::rename(&unfinished, &saved)?;
        File::open(data_dir)?.sync_all()?;
        Ok(self.next_steps(&saved))
    }

    fn new_member(&self) -> Result<Member, Refusal> {
        let nodes = &self.new.nodes;
        let own = nodes.get(NodeId(self.member.node)).ok_or_else(|| Refusal::fault("this node is not in its log"))?;
        let learners = nodes.iter().filter(|node| node.role == NodeRole::Learner && !node.is_dropped());
        Ok(Member {
            raft: own.raft.0,
            formed: true,
            removed: nodes.removed_ids().collect(),
            peers: learners.map(|node| Peer { raft: node.raft.0, address: node.address.clone() }).collect(),
            voters: vec![Voter { raft: own.raft.0, name: own.name.clone() }],
            ..self.member.clone()
        })
    }

    fn next_steps(&self, saved: &Path) -> String {
        let mut text = format!(
            "{} is the only voter; its old store is in {}\n\
             start it: systemctl start blixard\n\
             once 'blixard node list' shows the others as lost, bring their VMs back, and remove them:\n",
            self.member.name,
            saved.display()
        );
        for node in self.dropped() {
            text += &format!("  blixard node recover {0} && blixard node forget {0}\n", node.name);
        }
        text + "repeat any recent revocation, and add two voters with 'blixard cluster invite'\n"
    }
}

async fn answering_voters(data_dir: &Path, member: &Member, state: &State) -> Result<Vec<NodeId>, ForceError> {
    let identity = Identity::read(&ca::node_identity(data_dir))?;
    let request = PeerRequest::Moved { raft: member.raft, address: member.address.clone() };
    let mut answering = Vec::new();
    for voter in state.other_voters(NodeId(member.node)) {
        // The member file may have a newer address than the log.
        let peer = member.peers.iter().find(|peer| peer.raft == voter.raft.0);
        match call(&identity, peer.map_or(&voter.address, |peer| &peer.address), &request).await {
            Ok(PeerResponse::Removed | PeerResponse::Rejoin) => {
                return Err(Refusal::busy(format!(
                    "busy: node '{}' has a quorum without this node; start this node's daemon, which says how to go on",
                    voter.name
                ))
                .into());
            }
            Err(refusal) if matches!(refusal.code, Code::HostDown | Code::TimedOut) => {}
            _ => answering.push(voter.id),
        }
    }
    Ok(answering)
}

fn check_has_no_majority(state: &State, own: NodeId, answering: &[NodeId]) -> Result<(), Refusal> {
    if !state.is_majority(&[answering, &[own]].concat()) {
        return Ok(());
    }
    let names = Vec::from_iter(answering.iter().filter_map(|id| state.nodes.get(*id)).map(|node| node.name.as_str()));
    Err(Refusal::busy(format!(
        "busy: this node reaches a majority of the voters ({}); start its daemon, and remove a dead node with 'blixard \
         node recover' and 'blixard node forget'",
        [&["itself"], names.as_slice()].concat().join(", ")
    )))
}

/// Two clusters that write the same disks would destroy them.
fn check_has_no_shared_storage(state: &State) -> Result<(), Refusal> {
    let has_directory = state.nodes.iter().any(|node| node.platform.shared_storage.is_some());
    if !has_directory && state.storages.iter().next().is_none() {
        return Ok(());
    }
    Err(Refusal::busy(
        "busy: this cluster has a shared directory or Ceph, whose disks the other voters may still be writing; power \
         their hosts off, and confirm that with --host-off",
    ))
}

/// Copies the store. The copy gets its name only when it is complete.
fn save_store(data_dir: &Path) -> io::Result<PathBuf> {
    let unfinished = data_dir.join(UNFINISHED);
    let partial = unfinished.with_extension("partial");
    fs::create_dir_all(&partial)?;
    remove_contents(&partial)?;
    copy_store(data_dir, &partial)?;
    fs::rename(&partial, &unfinished)?;
    File::open(data_dir)?.sync_all()?;
    Ok(unfinished)
}

fn undo_interrupted_run(data_dir: &Path) -> io::Result<()> {
    let unfinished = data_dir.join(UNFINISHED);
    if !unfinished.exists() {
        return Ok(());
    }
    for directory in STORE.map(|name| data_dir.join(name)).iter().filter(|path| path.is_dir()) {
        remove_contents(directory)?;
    }
    copy_store(&unfinished, data_dir)?;
    // The next copy deletes it.
    fs::rename(&unfinished, unfinished.with_extension("partial"))?;
    File::open(data_dir)?.sync_all()
}

fn copy_store(from: &Path, to: &Path) -> io::Result<()> {
    for name in STORE.into_iter().filter(|name| from.join(name).exists()) {
        copy_durably(&from.join(name), &to.join(name))?;
    }
    File::open(to)?.sync_all()
}

fn copy_durably(from: &Path, to: &Path) -> io::Result<()> {
    if from.is_dir() {
        fs::create_dir_all(to)?;
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name();
            copy_durably(&from.join(&name), &to.join(&name))?;
        }
    } else {
        fs::copy(from, to)?;
    }
    File::open(to)?.sync_all()
}

/// The directory itself stays, because it may be a mount point.
fn remove_contents(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() { fs::remove_dir_all(entry.path())? } else { fs::remove_file(entry.path())? }
    }
    Ok(())
}
