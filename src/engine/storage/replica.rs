//! This node's replica of the state. Each record is decoded, applied and added to the running hashes. No I/O.

use crate::failure::EngineFailure;
use blixard_engine_log::{ChainHash, FormatCheck, Record, Snapshot, Watermark};
use blixard_engine_state::entry::Effects;
use blixard_engine_state::rules::{RULES_POSITIONAL, Rules};
use blixard_engine_state::{ArchiveRecord, ConsistencyChecksum, DecodeError, Entry, EntryId, Event, Outcome, State};
use bytes::{BufMut, BytesMut};
use serde::{Serialize, Serializer};
use std::sync::Arc;
use xxhash_rust::xxh3::Xxh3Default;

/// The first bytes of a snapshot. The digit is the format version.
const SNAPSHOT_MAGIC: &[u8; 8] = b"blxsnap4";
const SNAPSHOT_MAGIC_OF_ANY_VERSION: &[u8] = b"blxsnap";
/// For how many records after a refusal another one is expected. Refusals come in runs, as when a client retries.
const REFUSAL_RUN_RECORDS: u64 = 256;

/// The state after `seq` records, with the running hashes up to that point.
#[derive(Debug, Clone)]
pub(crate) struct Replica {
    pub(crate) state: Arc<State>,
    pub(crate) seq: u64,
    /// `chain(n) = XXH3(chain(n-1) ‖ record n)`, and zeros for n = 0. Replicas with the same chain have seen the same
    /// log.
    pub(crate) chain: ChainHash,
    /// A running hash over the records and the decision on each; see [`encode_decision`]. Replicas with the same digest
    /// have made the same decisions.
    pub(crate) digest: ChainHash,
    /// Until `seq` reaches this, another refusal is likely. That affects only the speed of applying records.
    expects_refusal_before: u64,
}

/// Why a replica cannot apply the log. Each variant holds the error message.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReplayError {
    /// The data is intact, but an incompatible version of blixard wrote it.
    #[error("{0}")]
    Version(String),
    /// The data is corrupt.
    #[error("{0}")]
    Damaged(String),
}

impl From<ReplayError> for EngineFailure {
    fn from(error: ReplayError) -> EngineFailure {
        match error {
            ReplayError::Version(what) => EngineFailure::Version(what),
            ReplayError::Damaged(what) => EngineFailure::Other(what),
        }
    }
}

impl ReplayError {
    fn new(error: DecodeError, what: std::fmt::Arguments<'_>) -> ReplayError {
        let message = format!("cannot read {what}: {error}");
        match error {
            DecodeError::UnknownFormat { .. } | DecodeError::UnknownRules { .. } => ReplayError::Version(message),
            DecodeError::Damaged(_) => ReplayError::Damaged(message),
        }
    }
}

fn hash<const PARTS: usize>(parts: [&[u8]; PARTS]) -> ChainHash {
    let mut hasher = Xxh3Default::new();
    for part in parts {
        hasher.update(part);
    }
    hasher.digest128().to_be_bytes()
}

/// Encodes the decision on an entry for the digest: each command's reply, or the errno and the index of the refused
/// command, followed by the events.
///
/// Messages are left out. A release may reword them, and its nodes must still agree with nodes that are not upgraded
/// yet.
fn encode_decision(outcome: &Outcome, events: &[Event], into: &mut Vec<u8>) -> Result<(), String> {
    let outcome = outcome.as_ref().map_err(|refusal| (refusal.code, refusal.index));
    let mut buffer = std::mem::take(into);
    buffer.clear();
    *into =
        postcard::to_extend(&(outcome, EventsWithoutMessages(events)), buffer).map_err(|error| error.to_string())?;
    Ok(())
}

/// Serializes events without their messages.
struct EventsWithoutMessages<'a>(&'a [Event]);

impl Serialize for EventsWithoutMessages<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let events = self.0.iter();
        serializer
            .collect_seq(events.map(|Event { seq, at, subject, kind }| (seq, at, subject, kind.without_message())))
    }
}

/// The consistency checksum that a node reports for its digest after `seq` records.
pub(crate) fn consistency_checksum(seq: u64, digest: &ChainHash) -> ConsistencyChecksum {
    let (first, _) = digest.split_first_chunk::<8>().map_or(([0; 8], [].as_slice()), |(first, rest)| (*first, rest));
    ConsistencyChecksum { seq, digest: u64::from_be_bytes(first) }
}

/// The initial snapshot of a new log that continues from this state, and its chain hash. The hash is derived from the
/// state, because the new log shares no records with any other.
pub fn first_snapshot(state: &State) -> (Snapshot, ChainHash) {
    let chain = hash([&state.encode()]);
    let replica = Replica::at(state.clone(), state.seq(), chain, chain);
    (replica.snapshot(), chain)
}

/// The result of applying one record.
#[derive(Debug)]
pub(crate) struct AppliedRecord {
    pub(crate) seq: u64,
    /// [`Replica::chain`] after this record.
    pub(crate) chain: ChainHash,
    /// [`Replica::digest`] after this record.
    pub(crate) digest: ChainHash,
    pub(crate) entry: Entry,
    /// The entry is a duplicate of an earlier one, and had no effect.
    pub(crate) is_duplicate: bool,
    pub(crate) outcome: Outcome,
    pub(crate) events: Vec<Event>,
    pub(crate) archive: Vec<ArchiveRecord>,
}

impl Replica {
    /// The replica before the first record.
    pub(crate) fn new() -> Self {
        Replica::at(State::new(), 0, ChainHash::default(), ChainHash::default())
    }

    fn at(state: State, seq: u64, chain: ChainHash, digest: ChainHash) -> Self {
        Replica { state: Arc::new(state), seq, chain, digest, expects_refusal_before: 0 }
    }

    /// Applies the next records. Fails on an entry that is unreadable or has a format above `newest_format`; entries
    /// are never skipped.
    pub(crate) fn apply_records(
        &mut self,
        records: &[Record],
        newest_format: u8,
    ) -> Result<Vec<AppliedRecord>, ReplayError> {
        // A refusal undoes all the work in place before it, which costs more than a copy of the state per record.
        let steps = if records.len() == 1 || self.expects_refusal() {
            self.apply_each(records, newest_format)?
        } else {
            self.apply_in_place(records, newest_format)?
        };
        // The entry that raises the rules has an old format, but the decisions after it need the new release.
        let supported = self.state.check_rules_upto(newest_format);
        supported.map_err(|error| ReplayError::new(error, format_args!("the log up to entry {}", self.seq)))?;
        Ok(steps)
    }

    fn expects_refusal(&self) -> bool {
        self.seq < self.expects_refusal_before
    }

    fn apply_in_place(&mut self, records: &[Record], newest_format: u8) -> Result<Vec<AppliedRecord>, ReplayError> {
        let before = self.clone();
        let mut state = State::clone(&self.state);
        let mut steps = Vec::with_capacity(records.len());
        let mut scratch = Vec::new();
        for record in records {
            let entry = self.decode_entry(record, newest_format)?;
            let is_duplicate = has_applied(&state, entry.id);
            let Some(effects) = state.apply_in_place(record.seq, &entry) else {
                *self = before;
                return self.apply_each(records, newest_format);
            };
            steps.push(self.advance(record, entry, is_duplicate, effects, &mut scratch)?);
        }
        self.state = Arc::new(state);
        Ok(steps)
    }

    /// Applies each record to its own copy of the state, so that it can be rolled back. Used for a single record, and
    /// for a batch in which an entry is refused or is likely to be.
    fn apply_each(&mut self, records: &[Record], newest_format: u8) -> Result<Vec<AppliedRecord>, ReplayError> {
        let mut scratch = Vec::new();
        let apply_one = |record: &Record| {
            let entry = self.decode_entry(record, newest_format)?;
            let is_duplicate = has_applied(&self.state, entry.id);
            let (state, outcome, events, archive) = self.state.apply_archiving(record.seq, &entry);
            self.state = Arc::new(state);
            self.advance(record, entry, is_duplicate, Effects { outcome, events, archive }, &mut scratch)
        };
        records.iter().map(apply_one).collect()
    }

    fn decode_entry(&self, record: &Record, newest_format: u8) -> Result<Entry, ReplayError> {
        let seq = record.seq;
        if seq != self.seq + 1 {
            return Err(ReplayError::Damaged(format!("received record {seq}, expected record {}", self.seq + 1)));
        }
        Entry::decode_upto(&record.bytes, newest_format)
            .map_err(|error| ReplayError::new(error, format_args!("entry {seq} of the log")))
    }

    /// Advances the running hashes over an applied record. `bytes` is a scratch buffer that is reused across records.
    fn advance(
        &mut self,
        record: &Record,
        entry: Entry,
        is_duplicate: bool,
        Effects { outcome, events, archive }: Effects,
        bytes: &mut Vec<u8>,
    ) -> Result<AppliedRecord, ReplayError> {
        self.seq = record.seq;
        if outcome.is_err() && !is_duplicate {
            self.expects_refusal_before = self.seq.saturating_add(REFUSAL_RUN_RECORDS);
        }
        self.chain = hash([&self.chain, &record.bytes]);
        encode_decision(&outcome, &events, bytes).map_err(ReplayError::Damaged)?;
        self.digest = hash([&self.digest, &self.chain, bytes]);
        Ok(AppliedRecord {
            seq: self.seq,
            chain: self.chain,
            digest: self.digest,
            entry,
            is_duplicate,
            outcome,
            events,
            archive,
        })
    }

    /// The watermark after the last record.
    pub(crate) fn watermark(&self) -> Watermark {
        let digest = (self.state.rules().number() > RULES_POSITIONAL).then_some(self.digest);
        Watermark { seq: self.seq, chain: self.chain, digest }
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        let state = self.state.encode();
        let mut bytes = BytesMut::with_capacity(SNAPSHOT_MAGIC.len() + 2 * size_of::<ChainHash>() + state.len());
        bytes.put_slice(SNAPSHOT_MAGIC);
        bytes.put_slice(&self.chain);
        bytes.put_slice(&self.digest);
        bytes.put_slice(&state);
        Snapshot { seq: self.seq, bytes: bytes.freeze() }
    }

    pub(crate) fn from_snapshot(snapshot: &Snapshot) -> Result<Self, ReplayError> {
        let (chain, digest, state) = split_snapshot(snapshot)?;
        let state = State::decode(state).map_err(|error| unreadable_snapshot(snapshot, error))?;
        Ok(Replica::at(state, snapshot.seq, chain, digest))
    }
}

/// The rules of the state in a snapshot.
pub fn snapshot_rules(snapshot: &Snapshot) -> Result<Rules, String> {
    let (_chain, _digest, state) = split_snapshot(snapshot).map_err(|error| error.to_string())?;
    State::decode_rules(state).map(Rules::new).map_err(|error| unreadable_snapshot(snapshot, error).to_string())
}

/// The chain, the digest and the encoded state.
fn split_snapshot(snapshot: &Snapshot) -> Result<(ChainHash, ChainHash, &[u8]), ReplayError> {
    let damaged = |reason: &str| unreadable_snapshot(snapshot, DecodeError::Damaged(reason.to_owned()));
    let body = match snapshot.bytes.strip_prefix(SNAPSHOT_MAGIC) {
        Some(body) => body,
        None if snapshot.bytes.starts_with(SNAPSHOT_MAGIC_OF_ANY_VERSION) => {
            return Err(ReplayError::Version(format!("the snapshot of record {} has an unknown format", snapshot.seq)));
        }
        None => return Err(damaged("it lacks the snapshot magic number")),
    };
    let (chain, body) = body.split_first_chunk().ok_or_else(|| damaged("it is too short"))?;
    let (digest, state) = body.split_first_chunk().ok_or_else(|| damaged("it is too short"))?;
    Ok((*chain, *digest, state))
}

fn unreadable_snapshot(snapshot: &Snapshot, error: DecodeError) -> ReplayError {
    ReplayError::new(error, format_args!("the snapshot of record {}", snapshot.seq))
}

/// Accepts the formats of a node that supports the rules up to this number. Damage is left for the replay to report.
#[derive(Debug, Clone, Copy)]
pub struct SupportedFormats(pub u8);

impl FormatCheck for SupportedFormats {
    fn check_record(&self, record: &Record) -> Result<(), String> {
        let Some(format) = record.bytes.first() else { return Ok(()) };
        Entry::check_format(*format, self.0)
            .map_err(|error| ReplayError::new(error, format_args!("entry {} of the log", record.seq)).to_string())
    }

    fn check_snapshot(&self, head: &Snapshot) -> Result<(), String> {
        match split_snapshot(head) {
            Ok((_, _, [format, ..])) => {
                State::check_format(*format, self.0).map_err(|error| unreadable_snapshot(head, error).to_string())
            }
            Err(ReplayError::Version(what)) => Err(what),
            Ok(_) | Err(ReplayError::Damaged(_)) => Ok(()),
        }
    }
}

fn has_applied(state: &State, id: EntryId) -> bool {
    state.nodes.last_entry_of(id.node).is_some_and(|last| (id.boot, id.n) <= last)
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_engine_state::{Command, ENTRY_FORMAT, EventKind, NodeId, Principal, Reply, Role, Subject, VmId};
    use blixard_text::{Code, Refusal};
    use blixard_util::clock::HybridTime;

    fn encode_decision(outcome: &Outcome, events: &[Event]) -> Vec<u8> {
        let mut bytes = b"what was there".to_vec();
        super::encode_decision(outcome, events, &mut bytes).unwrap();
        bytes
    }

    fn event(kind: EventKind) -> Event {
        Event { seq: 7, at: HybridTime::from_millis(1_000), subject: Subject::Vm(VmId(1)), kind }
    }

    #[test]
    fn the_digest_ignores_message_wording() {
        let refused = |message: &str| encode_decision(&Err(Refusal::busy(message).with_index(1)), &[]);
        assert_eq!(refused("busy: it runs"), refused("busy: it is running; stop it first"));
        let happened = |what| encode_decision(&Ok(vec![Reply::Done]), &[event(what)]);
        for what in [EventKind::Failed, EventKind::Trouble, EventKind::Waiting] {
            assert_eq!(happened(what("no room".into())), happened(what("no node has room".into())));
        }
    }

    #[test]
    fn a_batch_gives_the_same_result_as_single_records() {
        let text = str::to_owned;
        let init = Command::Init {
            cluster: text("c"),
            node: text("alpha"),
            admin: text("root"),
            admin_uid: 0,
            rules: Some(ENTRY_FORMAT),
        };
        let user = |name: &str| Command::UserNew { name: text(name), role: Role::Viewer, uid: None };
        // The fourth entry is refused after its first command has taken effect. The fifth is appended twice.
        let all = [
            vec![init],
            vec![user("a")],
            vec![user("b"), user("c")],
            vec![user("d"), user("a")],
            vec![user("d")],
            vec![user("d")],
            vec![user("e")],
            // This batch follows a refusal, and has another.
            vec![user("f"), user("a")],
            vec![user("f")],
        ];
        let records: Vec<Record> = (1..)
            .zip(all)
            .map(|(seq, commands)| {
                let id = EntryId { node: NodeId(1), boot: 1, n: if seq > 5 { seq - 1 } else { seq } };
                let by = if seq == 1 { Principal::Agent } else { Principal::User(text("root")) };
                let entry = Entry { id, at: HybridTime::from_millis(seq), by, commands };
                Record { seq, bytes: entry.encode().into() }
            })
            .collect();
        let (mut batched, mut each) = (Replica::new(), Replica::new());
        for (up_to, expects_refusal) in [(3, false), (7, false), (9, true)] {
            assert_eq!(batched.expects_refusal(), expects_refusal);
            let new = &records[usize::try_from(batched.seq).unwrap()..up_to];
            let done = batched.apply_records(new, ENTRY_FORMAT).unwrap();
            assert!(new.iter().zip(done).all(|(record, done)| {
                let one = each.apply_each(std::slice::from_ref(record), ENTRY_FORMAT).unwrap().remove(0);
                (one.seq, one.chain, one.digest, one.is_duplicate)
                    == (done.seq, done.chain, done.digest, done.is_duplicate)
                    && (one.outcome, one.events, one.archive) == (done.outcome, done.events, done.archive)
            }));
            assert_eq!(batched.state, each.state);
        }
        assert_eq!(batched.state.users.iter().count(), 7, "root and a to f");
        batched.seq += REFUSAL_RUN_RECORDS;
        assert!(!batched.expects_refusal(), "a run of refusals ends");
    }

    #[test]
    fn the_digest_covers_everything_except_messages() {
        let refusal = |code, index| {
            let mut refusal = Refusal::new(code, "");
            refusal.index = index;
            Err(refusal)
        };
        let vm = |what| vec![event(what)];
        let node = |name: &str| Event { subject: Subject::Node(NodeId(1), name.into()), ..event(EventKind::Up) };
        let all: Vec<(Outcome, Vec<Event>)> = vec![
            (Ok(vec![Reply::Done]), vec![]),
            (Ok(vec![Reply::Unchanged]), vec![]),
            (Ok(vec![Reply::Created(1)]), vec![]),
            (Ok(vec![Reply::Created(2)]), vec![]),
            (refusal(Code::Busy, None), vec![]),
            (refusal(Code::Busy, Some(0)), vec![]),
            (refusal(Code::Busy, Some(1)), vec![]),
            (refusal(Code::Denied, None), vec![]),
            (Ok(vec![]), vm(EventKind::Failed("".into()))),
            (Ok(vec![]), vm(EventKind::Trouble("".into()))),
            (Ok(vec![]), vm(EventKind::Waiting("".into()))),
            (Ok(vec![]), vm(EventKind::Starting { generation: 1 })),
            (Ok(vec![]), vm(EventKind::Starting { generation: 2 })),
            (Ok(vec![]), vm(EventKind::Moving("alpha".into()))),
            (Ok(vec![]), vm(EventKind::Moving("beta".into()))),
            (Ok(vec![]), vec![node("alpha")]),
            (Ok(vec![]), vec![node("beta")]),
        ];
        let texts: std::collections::BTreeSet<Vec<u8>> =
            all.iter().map(|(outcome, events)| encode_decision(outcome, events)).collect();
        assert_eq!(texts.len(), all.len());
    }
}
