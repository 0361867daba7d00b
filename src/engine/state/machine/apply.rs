//! The state machine's transition function: applies a log entry as a transaction, in whole or not at all.
//!
//! The checks, in order:
//! 1. The submitter is a node of the cluster. Only the bootstrap entry is exempt.
//! 2. The entry is newer than that node's last one: it has a higher boot, or the same boot and a higher number. A
//!    duplicate, or a late entry from a superseded boot, only advances the state's sequence number.
//! 3. The entry's timestamp is not older than the node's last one. The timestamps determine the cluster's time,
//!    [`State::now`], and with it every time in the state. No clock is read; the submitter checks that its timestamp is
//!    not too far ahead.
//! 4. The number of commands is within the limit. An entry without commands is an abort record: it uses up its id, so
//!    the original entry has no effect if it arrives later.
//! 5. Each command runs in order on a copy of the state: first the idempotency key is looked up, then permissions are
//!    checked, then the entity handles the command. The first refusal becomes the entry's outcome, with the index of
//!    the command, and the copy is dropped.
//!
//! An entry that is refused after step 2 still counts as submitted, so it cannot be applied later.

use crate::machine::dispatch::run_entry;
use crate::machine::entry::Effects;
use crate::{ArchiveRecord, Command, Entry, EntryId, Event, NodeId, Outcome, Principal, State};
use blixard_text::Refusal;
use blixard_util::clock::HybridTime;
use blixard_util::mutants::{Mutant, injected};

impl State {
    /// Returns the state after the entry, the entry's outcome and its events. `seq` is its sequence number, one more
    /// than [`State::seq`].
    ///
    /// A duplicate entry changes nothing but `seq`.
    pub fn apply(&self, seq: u64, entry: &Entry) -> (State, Outcome, Vec<Event>) {
        let (next, outcome, events, _) = self.apply_archiving(seq, entry);
        (next, outcome, events)
    }

    /// Like [`State::apply`], and also returns the entry's records for the archive.
    pub fn apply_archiving(&self, seq: u64, entry: &Entry) -> (State, Outcome, Vec<Event>, Vec<ArchiveRecord>) {
        debug_assert_eq!(seq, self.seq + 1, "entries must be applied in order, without gaps");
        let (next, Effects { outcome, events, archive }) = self.apply_to_copy(seq, entry);
        debug_assert!(!next.is_check_due() || next.check().is_ok(), "{:?} after {entry:?}", next.check());
        (next, outcome, events, archive)
    }

    /// Like [`State::apply`], but in place, so that data changed by several entries is copied only once.
    ///
    /// Returns None if a command was refused. Earlier commands may have taken effect, so the state must then be
    /// discarded.
    pub fn apply_in_place(&mut self, seq: u64, entry: &Entry) -> Option<Effects> {
        debug_assert_eq!(seq, self.seq + 1, "entries must be applied in order, without gaps");
        self.seq = seq;
        if let Err(refusal) = self.admit(entry) {
            return Some(Effects::refused(refusal));
        }
        let effects = run_entry(self, entry).ok()?;
        debug_assert!(!self.is_check_due() || self.check().is_ok(), "{:?}", self.check());
        Some(effects)
    }

    /// Runs a command as if it were the next entry, to preview it on a copy of the state. After a refusal the copy
    /// must be discarded.
    pub fn rehearse(&mut self, node: NodeId, by: Principal, command: Command) -> Result<(), Refusal> {
        self.rehearse_all(node, by, vec![command]).map(drop)
    }

    /// Like [`State::rehearse`], for the commands of one entry. Returns their replies.
    pub fn rehearse_all(&mut self, node: NodeId, by: Principal, commands: Vec<Command>) -> Outcome {
        check_command_count(commands.len())?;
        self.seq += 1;
        let entry = Entry { id: EntryId { node, boot: 0, n: 0 }, at: self.now, by, commands };
        run_entry(self, &entry)?.outcome
    }

    /// Debug builds check all invariants periodically, less often as the state grows. State tests and the simulator
    /// check after each entry, once for all nodes.
    fn is_check_due(&self) -> bool {
        let objects = self.vms.iter().len() + self.users.iter().len() + self.jobs.count();
        let period = if objects < 64 { 64 } else { (objects as u64).next_power_of_two().max(256) };
        self.seq.is_multiple_of(period)
    }

    fn apply_to_copy(&self, seq: u64, entry: &Entry) -> (State, Effects) {
        let mut next = self.clone();
        next.seq = seq;
        if let Err(refusal) = next.admit(entry) {
            return (next, Effects::refused(refusal));
        }
        match run_entry(&mut next, entry) {
            Ok(effects) => (next, effects),
            Err(refusal) => {
                // Most entries are accepted, so a refusal repeats the admission instead of every entry keeping a copy.
                let mut admitted = State { seq, ..self.clone() };
                let readmitted = admitted.admit(entry);
                debug_assert!(readmitted.is_ok(), "{readmitted:?}");
                (admitted, Effects::refused(refusal))
            }
        }
    }

    /// Runs the entry-level checks (steps 1 to 4), records the entry as submitted and advances the cluster's time.
    fn admit(&mut self, entry: &Entry) -> Result<(), Refusal> {
        let is_bootstrap = self.cluster.is_none() && matches!(entry.commands.as_slice(), [Command::Init { .. }]);
        if !is_bootstrap && !self.nodes.contains(entry.id.node) {
            return Err(Refusal::denied(format!(
                "no permission: node {} is not a member of this cluster",
                entry.id.node
            )));
        }
        self.nodes.record_submission(entry)?;
        if injected(Mutant::TimeBack) {
            self.now = entry.at;
        } else if is_bootstrap {
            self.advance_cluster_time(entry.at);
        } else {
            // With the median, a minority of wrong clocks cannot advance the time.
            self.advance_cluster_time(self.nodes.median_timestamp());
        }
        // An entry without commands is an abort record.
        if entry.commands.is_empty() {
            return Err(Refusal::timed_out(
                "interrupted: the submitter gave up waiting for the entry; nothing was done",
            ));
        }
        check_command_count(entry.commands.len())
    }

    fn advance_cluster_time(&mut self, now: HybridTime) {
        self.clocks.time_advanced(self.now, now);
        self.now = self.now.max(now);
        self.idempotency_keys.expire(self.now, |id| self.jobs.is_unfinished(id));
    }
}

fn check_command_count(count: usize) -> Result<(), Refusal> {
    let limit = Entry::COMMANDS_MAX;
    if count > limit {
        return Err(Refusal::invalid(format!("invalid entry: it has {count} commands, and the limit is {limit}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Node;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn cluster_time_follows_the_majority_and_never_decreases(
            timestamps in proptest::collection::vec((0_u64..8, 0_u64..1_000), 1..50),
        ) {
            let mut state = State::new();
            for (n, (node, timestamp)) in (1..).zip(timestamps) {
                // A node joins when it first appears. Its timestamp may be behind the others'.
                let node = NodeId(node + 1);
                if !state.nodes.contains(node) {
                    state.nodes.insert(Node::new(node, "n", HybridTime(0), 1));
                }
                let at = HybridTime(timestamp).max(state.nodes.newest_timestamp(node).unwrap());
                let (id, before) = (EntryId { node, boot: 1, n }, state.now);
                state.admit(&Entry { id, at, by: Principal::Agent, commands: vec![Command::JobsDue] }).unwrap();
                prop_assert!(state.now >= before);
                let has_reached = |node: &&Node| state.nodes.newest_timestamp(node.id) >= Some(state.now);
                let reached = state.nodes.iter().filter(has_reached).count();
                prop_assert!(state.now == before || 2 * reached > state.nodes.iter().len(),
                    "a minority cannot advance the time");
            }
        }
    }
}
