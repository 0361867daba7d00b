//! What members of Raft say to each other, and how they answer. The way to another node is somebody else's: see [`Forward`].
//!
//! A message begins with the cluster's secret and the identity that is meant: a machine that is no member can't speak for one, and a node that has
//! another identity by now does not answer for the old one, whose log it has not.

use super::snapshots::{self, Given, Packed};
use super::state_machine::Machine;
use super::types::{Types, Vote};
use crate::engine::log::forward::Forward;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::storage::Snapshot;
use openraft::type_config::alias::SnapshotOf;
use openraft::{OptionalSend, Raft};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The secret of a cluster's members.
pub(super) const SECRET_BYTES: usize = 32;
/// The longest message: an append of many entries, or one of the largest, and what its encoding adds.
pub const MESSAGE_BYTES_MAX: u32 = 8 << 20;
/// Bytes of a snapshot in one message.
const PART_BYTES: usize = 1 << 20;
/// The largest snapshot that is taken from another node, packed, in bytes.
const SNAPSHOT_BYTES_MAX: usize = 1 << 30;
/// How long entries may take until they are on the other node's disk. openraft's own figure is that of a heartbeat, which a disk can take longer than.
const APPENDED_WITHIN: Duration = Duration::from_secs(2);
/// How long it may take to take up a whole snapshot.
const INSTALLED_WITHIN: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
enum Message {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<Types>),
    PreVote(VoteRequest<Types>),
    Transfer(TransferLeaderRequest<Types>),
    /// What follows so many bytes of a snapshot.
    Part(u64, #[serde(with = "serde_bytes")] Vec<u8>),
    /// That was all of it.
    Install(Vote),
}

#[derive(Serialize, Deserialize)]
enum Answer {
    Append(AppendEntriesResponse<Types>),
    Vote(VoteResponse<Types>),
    Transfer(TransferLeaderResponse<Types>),
    Taken,
    Installed(SnapshotResponse<Types>),
    /// Why there is no answer.
    Refused(String),
}

/// What hears a member's messages: there before the log is open, since that needs the others.
#[derive(Clone, Default)]
pub struct Ear(Arc<OnceLock<Hearing>>, Heard);

/// When a leader that this node follows was heard last.
type Heard = Arc<watch::Sender<Option<Instant>>>;

struct Hearing {
    secret: [u8; SECRET_BYTES],
    own: u64,
    raft: Raft<Types, Machine>,
    /// What has come of a snapshot, and when the last of it came; None: none comes, or it has been taken up.
    parts: Mutex<(Option<Instant>, Vec<u8>)>,
    heard: Heard,
}

impl Ear {
    pub(super) fn open(&self, secret: [u8; SECRET_BYTES], own: u64, raft: Raft<Types, Machine>) {
        let _first = self.0.set(Hearing { secret, own, raft, parts: Mutex::default(), heard: self.1.clone() });
    }

    /// Has a leader been heard so lately? Of one that is gone, or can't be reached, Raft's figures go on to say that it leads.
    pub(super) fn has_heard_within(&self, time: Duration) -> bool {
        self.1.borrow().is_some_and(|at| at.elapsed() <= time)
    }

    /// See [`Log::receives`](crate::engine::log::Log::receives).
    pub(super) fn receives(&self) -> bool {
        let came = |hearing: &Hearing| hearing.parts.lock().unwrap_or_else(PoisonError::into_inner).0;
        self.0.get().and_then(came).is_some_and(|came| came.elapsed() <= INSTALLED_WITHIN)
    }

    /// Until a leader is heard, if none has been.
    pub(super) async fn await_leader(&self) {
        let mut heard = self.1.subscribe();
        // It can't end: the other end is here.
        let _heard = heard.wait_for(Option::is_some).await;
    }

    /// Answers a message of another member; None: it is not to be answered, or not yet.
    pub async fn hear(&self, message: &[u8]) -> Option<Vec<u8>> {
        let hearing = self.0.get()?;
        let (secret, rest) = message.split_first_chunk::<SECRET_BYTES>()?;
        let (meant, rest) = rest.split_first_chunk::<8>()?;
        // In the same time whichever byte is wrong.
        let differs = secret.iter().zip(hearing.secret).fold(0, |differs, (one, other)| differs | (one ^ other));
        if differs != 0 || u64::from_le_bytes(*meant) != hearing.own {
            return None;
        }
        let message = postcard::from_bytes(rest).ok()?;
        let answer = hearing.answer(message).await.unwrap_or_else(Answer::Refused);
        postcard::to_stdvec(&answer).ok()
    }
}

impl Hearing {
    /// Whoever has sent parts of a snapshot, and sends no more, has gone.
    fn forget_parts(&self) {
        let (came, parts) = &mut *self.parts.lock().unwrap_or_else(PoisonError::into_inner);
        if came.is_some_and(|came| came.elapsed() > INSTALLED_WITHIN) {
            (*came, *parts) = (None, Vec::new());
        }
    }

    async fn answer(&self, message: Message) -> Result<Answer, String> {
        let raft = &self.raft;
        self.forget_parts();
        Ok(match message {
            Message::Append(request) => {
                let answer = raft.append_entries(request).await.map_err(sentence)?;
                if !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
                    self.heard.send_replace(Some(Instant::now()));
                }
                Answer::Append(answer)
            }
            Message::Vote(request) => Answer::Vote(raft.vote(request).await.map_err(sentence)?),
            Message::PreVote(request) => Answer::Vote(raft.pre_vote(request).await.map_err(sentence)?),
            Message::Transfer(request) => {
                Answer::Transfer(raft.handle_transfer_leader(request).await.map_err(sentence)?)
            }
            Message::Part(after, bytes) => {
                let (came, parts) = &mut *self.parts.lock().unwrap_or_else(PoisonError::into_inner);
                // One that is empty only asks whether anybody is here.
                if !bytes.is_empty() {
                    *came = Some(Instant::now());
                }
                if after == 0 {
                    parts.clear();
                }
                if parts.len() as u64 != after || parts.len() + bytes.len() > SNAPSHOT_BYTES_MAX {
                    *parts = Vec::new();
                    return Err("a part of a snapshot does not follow what has come".to_owned());
                }
                parts.extend(bytes);
                Answer::Taken
            }
            Message::Install(vote) => {
                let parts = std::mem::take(&mut self.parts.lock().unwrap_or_else(PoisonError::into_inner).1);
                let packed =
                    tokio::task::spawn_blocking(move || Packed::whole(parts.into())).await.map_err(sentence)?;
                let packed = packed.map_err(sentence)?;
                let snapshot = super::state_machine::described(Given::Come(packed));
                let installed = raft.install_full_snapshot(vote, snapshot).await.map_err(sentence)?;
                self.parts.lock().unwrap_or_else(PoisonError::into_inner).0 = None;
                Answer::Installed(installed)
            }
        })
    }
}

fn sentence(error: impl std::fmt::Display) -> String {
    error.to_string()
}

/// Makes the ways to the others.
#[derive(Clone)]
pub(super) struct Network {
    pub(super) secret: [u8; SECRET_BYTES],
    /// Where this node's snapshots are.
    pub(super) snapshots: Arc<PathBuf>,
    /// None: this node is alone.
    pub(super) forward: Option<Arc<dyn Forward>>,
}

/// The way to one of them.
pub(super) struct Way {
    to: u64,
    network: Network,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Way;

    async fn new_client(&mut self, to: u64, _node: &()) -> Way {
        Way { to, network: self.clone() }
    }
}

fn unreachable(why: impl ToString) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::from_string(why))
}

impl Way {
    async fn ask(&self, message: &Message, within: Duration) -> Result<Answer, RPCError<Types>> {
        let forward = self.network.forward.as_ref().ok_or_else(|| unreachable("this node is alone"))?;
        let head = [self.network.secret.as_slice(), &self.to.to_le_bytes()].concat();
        let bytes = postcard::to_extend(message, head).map_err(|error| unreachable(error.to_string()))?;
        let answer = forward.tell(self.to, bytes, within).await.map_err(unreachable)?;
        match postcard::from_bytes(&answer) {
            Ok(Answer::Refused(why)) => Err(unreachable(why)),
            Ok(answer) => Ok(answer),
            Err(error) => Err(unreachable(format!("invalid answer: {error}"))),
        }
    }

    /// Sends the newest snapshot, or the one that was given if it is not on the disk.
    async fn send(&self, vote: Vote, snapshot: Given) -> Result<SnapshotResponse<Types>, RPCError<Types>> {
        // Who is away costs no more than this.
        self.ask(&Message::Part(0, Vec::new()), APPENDED_WITHIN).await?;
        let folder = self.network.snapshots.clone();
        let reading = tokio::task::spawn_blocking(move || match snapshot {
            Given::Come(packed) => Ok(Some(packed)),
            // Not an older one, if that is damaged: openraft takes the other node to have all of it.
            Given::Newest(about) => {
                snapshots::newest(&folder).map(|newest| newest.filter(|packed| packed.about.last >= about.last))
            }
        });
        let packed = reading.await.map_err(|error| unreachable(error.to_string()))?.ok().flatten();
        let packed = packed.ok_or_else(|| unreachable("there is no whole snapshot"))?;
        let mut after = 0;
        for part in packed.bytes.chunks(PART_BYTES) {
            self.ask(&Message::Part(after, part.to_vec()), APPENDED_WITHIN).await?;
            after += part.len() as u64;
        }
        match self.ask(&Message::Install(vote), INSTALLED_WITHIN).await? {
            Answer::Installed(response) => Ok(response),
            _ => Err(another()),
        }
    }
}

/// It has answered something else.
fn another() -> RPCError<Types> {
    RPCError::Network(NetworkError::from_string("an answer to something else"))
}

impl RaftNetworkV2<Types> for Way {
    type SnapshotData = Given;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        match self.ask(&Message::Append(request), APPENDED_WITHIN).await? {
            Answer::Append(response) => Ok(response),
            _ => Err(another()),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        match self.ask(&Message::Vote(request), option.soft_ttl()).await? {
            Answer::Vote(response) => Ok(response),
            _ => Err(another()),
        }
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        match self.ask(&Message::PreVote(request), option.soft_ttl()).await? {
            Answer::Vote(response) => Ok(response),
            _ => Err(another()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<Types, Given>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let Snapshot { snapshot, .. } = snapshot;
        tokio::select! {
            sent = self.send(vote, snapshot) => sent.map_err(StreamingError::from),
            closed = cancel => Err(closed.into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        match self.ask(&Message::Transfer(request), option.soft_ttl()).await? {
            Answer::Transfer(response) => Ok(response),
            _ => Err(another()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Member, OpenOptions, RaftLog};
    use super::*;
    use crate::engine::log::Log;
    use bytes::Bytes;

    /// What it says would depose the leader.
    #[tokio::test(flavor = "multi_thread")]
    async fn who_has_one_byte_of_the_secret_wrong_is_not_heard() {
        let (folder, member) = (tempfile::tempdir().unwrap(), Member::alone(1));
        let (log, _committed) = RaftLog::open(folder.path(), &member, OpenOptions::default()).await.unwrap();
        let (right, term) = (member.ear.0.get().unwrap().secret, log.health().term);
        let says = |secret: [u8; SECRET_BYTES]| {
            let vote = Vote::new_committed(term + 1, 2);
            let append = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
            let head = [secret.as_slice(), &1_u64.to_le_bytes()].concat();
            postcard::to_extend(&Message::Append(append), head).unwrap()
        };
        for at in 0..SECRET_BYTES {
            let mut wrong = right;
            wrong[at] ^= 1;
            assert_eq!(member.ear.hear(&says(wrong)).await, None, "byte {at}");
        }
        log.append(vec![Bytes::from_static(b"it leads on")]).await.unwrap();
        assert_eq!(log.health().term, term);
        assert!(member.ear.hear(&says(right)).await.is_some());
        log.close().await;
    }
}
