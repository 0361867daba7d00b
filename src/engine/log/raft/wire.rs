//! Version 3 of the Raft wire format: the messages between members, and their conversion to and from openraft's types.
//!
//! The types are our own, so that upgrading openraft cannot change what is sent. They are encoded with postcard, which
//! has no field names: never add, remove or reorder a field, and add variants only at the end. The version is not in
//! the message but in the connection's ALPN name, `blixard-raft3`. Any other change needs a new name, served beside
//! this one.

use super::types::{self, RaftTypes, RecordBatch};
use openraft::raft::{
    self, AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
};
use openraft::type_config::alias::LeaderIdOf;
use openraft::{EntryPayload, Membership};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

#[derive(Serialize, Deserialize)]
pub(super) enum RaftRequest {
    Append(AppendRequest),
    Vote(VoteRequest),
    PreVote(VoteRequest),
    Transfer(TransferRequest),
    /// A snapshot chunk and its byte offset.
    SnapshotChunk(u64, #[serde(with = "serde_bytes")] Vec<u8>),
    /// All chunks are sent: install the snapshot.
    Install(Vote),
    /// Which of these members does the recipient fail to call within the time?
    Probe {
        members: BTreeSet<u64>,
        timeout: Duration,
    },
    /// The recipient lacks an entry that it has acknowledged, and must rejoin.
    Reverted,
}

#[derive(Serialize, Deserialize)]
pub(super) enum RaftResponse {
    Append(AppendResponse),
    Vote(VoteResponse),
    Transfer(Result<(), TransferError>),
    ChunkReceived,
    /// The recipient's vote after the install.
    Installed(Vote),
    /// The request failed with this error.
    Refused(String),
    /// The snapshot is waiting at the recipient's gate: repeat `Install`.
    AtGate,
    Unreachable(BTreeSet<u64>),
}

#[derive(Serialize, Deserialize)]
pub(super) struct Vote {
    term: u64,
    candidate: u64,
    /// A majority has granted it, so the candidate is the leader.
    committed: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) struct LogId {
    term: u64,
    leader: u64,
    index: u64,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    id: LogId,
    payload: Payload,
}

#[derive(Serialize, Deserialize)]
enum Payload {
    Blank,
    Records(RecordBatch),
    /// There are two sets of voters during joint consensus. `members` includes the learners.
    Membership {
        voters: Vec<BTreeSet<u64>>,
        members: Vec<u64>,
    },
}

#[derive(Serialize, Deserialize)]
pub(super) struct AppendRequest {
    vote: Vote,
    previous: Option<LogId>,
    entries: Vec<Entry>,
    committed: Option<LogId>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum AppendResponse {
    Success,
    /// No release sends this.
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

#[derive(Serialize, Deserialize)]
pub(super) struct VoteRequest {
    vote: Vote,
    last: Option<LogId>,
    /// The leader asked for this election, so its lease does not prevent it.
    is_transfer: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) struct VoteResponse {
    vote: Vote,
    granted: bool,
    last: Option<LogId>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct TransferRequest {
    from: Vote,
    to: u64,
    last: Option<LogId>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum TransferError {
    VoteChanged { expected: Vote, actual: Vote },
    LogNotFlushed { expected: Option<LogId>, actual: Option<LogId> },
}

impl From<types::Vote> for Vote {
    fn from(types::Vote { leader_id, committed }: types::Vote) -> Self {
        Self { term: leader_id.term, candidate: leader_id.node_id, committed }
    }
}

impl From<Vote> for types::Vote {
    fn from(Vote { term, candidate, committed }: Vote) -> Self {
        Self { leader_id: LeaderIdOf::<RaftTypes> { term, node_id: candidate }, committed }
    }
}

impl From<types::LogId> for LogId {
    fn from(types::LogId { leader_id, index }: types::LogId) -> Self {
        Self { term: leader_id.term, leader: leader_id.node_id, index }
    }
}

impl From<LogId> for types::LogId {
    fn from(LogId { term, leader, index }: LogId) -> Self {
        Self::new(LeaderIdOf::<RaftTypes> { term, node_id: leader }, index)
    }
}

impl Entry {
    fn from_openraft(entry: types::Entry) -> Entry {
        let payload = match entry.payload {
            EntryPayload::Blank => Payload::Blank,
            EntryPayload::Normal(records) => Payload::Records(records),
            EntryPayload::Membership(membership) => Payload::Membership {
                voters: membership.get_joint_config().clone(),
                members: membership.nodes().map(|(id, ())| *id).collect(),
            },
        };
        Entry { id: entry.log_id.into(), payload }
    }

    fn into_openraft(self) -> types::Entry {
        let payload = match self.payload {
            Payload::Blank => EntryPayload::Blank,
            Payload::Records(records) => EntryPayload::Normal(records),
            Payload::Membership { voters, members } => {
                EntryPayload::Membership(Membership::new_with_defaults(voters, members))
            }
        };
        openraft::Entry { log_id: self.id.into(), payload }
    }
}

impl From<AppendEntriesRequest<RaftTypes>> for AppendRequest {
    fn from(request: AppendEntriesRequest<RaftTypes>) -> Self {
        let AppendEntriesRequest { vote, prev_log_id, entries, leader_commit } = request;
        Self {
            vote: vote.into(),
            previous: prev_log_id.map(Into::into),
            entries: entries.into_iter().map(Entry::from_openraft).collect(),
            committed: leader_commit.map(Into::into),
        }
    }
}

impl From<AppendRequest> for AppendEntriesRequest<RaftTypes> {
    fn from(AppendRequest { vote, previous, entries, committed }: AppendRequest) -> Self {
        Self {
            vote: vote.into(),
            prev_log_id: previous.map(Into::into),
            entries: entries.into_iter().map(Entry::into_openraft).collect(),
            leader_commit: committed.map(Into::into),
        }
    }
}

impl From<AppendResult<RaftTypes>> for AppendResponse {
    fn from(result: AppendResult<RaftTypes>) -> Self {
        match result {
            Ok(_last) => Self::Success,
            // Without the conflict's hint, the leader finds the matching entry by binary search.
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

impl AppendResponse {
    /// The result of the request for the entries after `previous` up to `last`. None if this cannot be its response.
    pub(super) fn into_result(
        self,
        previous: Option<types::LogId>,
        last: Option<types::LogId>,
    ) -> Option<AppendResult<RaftTypes>> {
        Some(match self {
            Self::Success => Ok(last),
            Self::PartialSuccess(accepted) => Ok(accepted.map(Into::into)),
            // The start of the log conflicts with nothing.
            Self::Conflict => Err(AppendError::Conflict { log_id: previous?, hint: None }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
        })
    }
}

impl From<raft::VoteRequest<RaftTypes>> for VoteRequest {
    fn from(raft::VoteRequest { vote, last_log_id, leadership_transfer_from }: raft::VoteRequest<RaftTypes>) -> Self {
        Self { vote: vote.into(), last: last_log_id.map(Into::into), is_transfer: leadership_transfer_from.is_some() }
    }
}

/// An ordinary election, which waits for the leader's lease.
impl From<VoteRequest> for raft::VoteRequest<RaftTypes> {
    fn from(request: VoteRequest) -> Self {
        Self::new(request.vote.into(), request.last.map(Into::into))
    }
}

impl VoteRequest {
    /// The request for a voter that has `own_vote`. openraft wants the leader that asked for a transfer, which the
    /// message does not name. Its successor campaigns in the next term, so a transfer in any other term is not from the
    /// voter's leader.
    pub(super) fn received_by(self, own_vote: types::Vote) -> raft::VoteRequest<RaftTypes> {
        let is_next_term = own_vote.leader_id.term.checked_add(1) == Some(self.vote.term);
        let leadership_transfer_from = (self.is_transfer && is_next_term).then_some(own_vote);
        raft::VoteRequest { leadership_transfer_from, ..self.into() }
    }
}

impl From<raft::VoteResponse<RaftTypes>> for VoteResponse {
    fn from(raft::VoteResponse { vote, vote_granted, last_log_id }: raft::VoteResponse<RaftTypes>) -> Self {
        Self { vote: vote.into(), granted: vote_granted, last: last_log_id.map(Into::into) }
    }
}

impl From<VoteResponse> for raft::VoteResponse<RaftTypes> {
    fn from(VoteResponse { vote, granted, last }: VoteResponse) -> Self {
        Self { vote: vote.into(), vote_granted: granted, last_log_id: last.map(Into::into) }
    }
}

impl From<TransferLeaderRequest<RaftTypes>> for TransferRequest {
    fn from(request: TransferLeaderRequest<RaftTypes>) -> Self {
        let last = request.last_log_id().copied().map(Into::into);
        Self { from: (*request.from_leader()).into(), to: *request.to_node_id(), last }
    }
}

impl From<TransferRequest> for TransferLeaderRequest<RaftTypes> {
    fn from(TransferRequest { from, to, last }: TransferRequest) -> Self {
        Self::new(from.into(), to, last.map(Into::into))
    }
}

impl From<TransferLeaderError<RaftTypes>> for TransferError {
    fn from(error: TransferLeaderError<RaftTypes>) -> Self {
        match error {
            TransferLeaderError::VoteChanged { expected, actual } => {
                Self::VoteChanged { expected: expected.into(), actual: actual.into() }
            }
            TransferLeaderError::LogNotFlushed { expected, actual } => {
                Self::LogNotFlushed { expected: expected.map(Into::into), actual: actual.map(Into::into) }
            }
        }
    }
}

impl From<TransferError> for TransferLeaderError<RaftTypes> {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::VoteChanged { expected, actual } => {
                Self::VoteChanged { expected: expected.into(), actual: actual.into() }
            }
            TransferError::LogNotFlushed { expected, actual } => {
                Self::LogNotFlushed { expected: expected.map(Into::into), actual: actual.map(Into::into) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use serde::de::DeserializeOwned;

    fn hex(value: &impl Serialize) -> String {
        blixard_text::hex(postcard::to_stdvec(value).unwrap())
    }

    fn assert_bytes(message: &impl Serialize, expected: &str) {
        assert_eq!(hex(message), expected.replace(' ', ""));
    }

    /// Checks the bytes of `value` in a message, and that they decode to `value` again.
    fn assert_pinned<T, W, M>(value: T, message: impl Fn(W) -> M, expected: &str)
    where
        T: From<W>,
        W: From<T> + Serialize + DeserializeOwned,
        M: Serialize,
    {
        let wire = W::from(value);
        let decoded: W = postcard::from_bytes(&postcard::to_stdvec(&wire).unwrap()).unwrap();
        assert_bytes(&message(wire), expected);
        assert_bytes(&message(W::from(T::from(decoded))), expected);
    }

    fn id(index: u64) -> types::LogId {
        LogId { term: 4, leader: 3, index }.into()
    }

    #[test]
    fn requests_have_the_released_bytes() {
        let (leader, candidate) = (types::Vote::new_committed(300, 2), types::Vote::new(5, 1));
        let joint = Membership::new_with_defaults(vec![[1, 2].into(), [2, 3].into()], [9]);
        let records = RecordBatch::join(&[Bytes::from_static(b"ab")]).unwrap();
        let payloads = [EntryPayload::Blank, EntryPayload::Normal(records), EntryPayload::Membership(joint)];
        let entries = (8..).zip(payloads).map(|(at, payload)| openraft::Entry { log_id: id(at), payload }).collect();
        assert_pinned(
            AppendEntriesRequest::<RaftTypes> {
                vote: leader,
                prev_log_id: Some(id(7)),
                entries,
                leader_commit: Some(id(6)),
            },
            RaftRequest::Append,
            "00 ac020201 01040307 03 04030800 04030901 06020000006162 04030a02 02020102020203 0401020309 01040306",
        );
        let ordinary = raft::VoteRequest::<RaftTypes>::new(candidate, Some(id(7)));
        let transfer = raft::VoteRequest { leadership_transfer_from: Some(leader), ..ordinary.clone() };
        assert_pinned(ordinary, RaftRequest::Vote, "01 050100 01040307 00");
        assert_bytes(&RaftRequest::Vote(transfer.into()), "01 050100 01040307 01");
        assert_pinned(raft::VoteRequest::<RaftTypes>::new(candidate, None), RaftRequest::PreVote, "02 050100 00 00");
        let transfer = TransferLeaderRequest::<RaftTypes>::new(leader, 9, Some(id(7)));
        assert_pinned(transfer, RaftRequest::Transfer, "03 ac020201 09 01040307");
        assert_bytes(&RaftRequest::SnapshotChunk(128, b"ab".to_vec()), "04 8001 026162");
        assert_pinned(leader, RaftRequest::Install, "05 ac020201");
    }

    #[test]
    fn only_a_transfer_from_the_voters_leader_overrides_its_lease() {
        let leader = types::Vote::new_committed(4, 2);
        let authority = |term, is_transfer| {
            let request = VoteRequest { vote: types::Vote::new(term, 1).into(), last: None, is_transfer };
            request.received_by(leader).leadership_transfer_from
        };
        assert_eq!(authority(5, true), Some(leader));
        assert_eq!(authority(5, false), None);
        assert_eq!(authority(4, true), None, "an earlier leader asked for it");
    }

    #[test]
    fn responses_have_the_released_bytes() {
        let (leader, candidate) = (types::Vote::new_committed(300, 2), types::Vote::new(5, 1));
        for (result, expected) in [
            (Ok(Some(id(9))), "00 00"),
            (Err(AppendError::Conflict { log_id: id(7), hint: None }), "00 02"),
            (Err(AppendError::HigherVote(leader)), "00 03 ac020201"),
        ] {
            assert_bytes(&RaftResponse::Append(result.clone().into()), expected);
            assert_eq!(AppendResponse::from(result.clone()).into_result(Some(id(7)), Some(id(9))), Some(result));
        }
        assert_eq!(AppendResponse::Conflict.into_result(None, Some(id(9))), None);
        assert_bytes(&RaftResponse::Append(AppendResponse::PartialSuccess(Some(id(7).into()))), "00 01 01040307");
        let granted = raft::VoteResponse::<RaftTypes>::new(candidate, Some(id(7)), true);
        assert_pinned(granted, RaftResponse::Vote, "01 050100 01 01040307");
        assert_bytes(&RaftResponse::Transfer(Ok(())), "02 00");
        let changed = TransferLeaderError::<RaftTypes>::VoteChanged { expected: leader, actual: candidate };
        assert_bytes(&RaftResponse::Transfer(Err(changed.clone().into())), "02 01 00 ac020201 050100");
        assert_pinned(changed, Err::<(), TransferError>, "01 00 ac020201 050100");
        let behind = TransferLeaderError::<RaftTypes>::LogNotFlushed { expected: Some(id(7)), actual: None };
        assert_pinned(behind, Err::<(), TransferError>, "01 01 01040307 00");
        assert_bytes(&RaftResponse::ChunkReceived, "03");
        assert_pinned(leader, RaftResponse::Installed, "04 ac020201");
        assert_bytes(&RaftResponse::Refused("no".to_owned()), "05 026e6f");
        assert_bytes(&RaftResponse::AtGate, "06");
    }
}
