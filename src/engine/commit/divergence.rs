//! Replica divergence detection.
//!
//! Each lease renewal carries its node's applied sequence number and state digest. Every node that applies the renewal
//! compares that with its own recent digests. A replica that disagrees with a majority of the voters is the wrong one.

use blixard_engine_state::{ConsistencyChecksum, NodeId, State};
use std::collections::{BTreeMap, VecDeque};

/// How many entries back a checksum can be compared. A renewal is applied moments after it is submitted.
const RECENT_DIGESTS_MAX: usize = 8_192;

/// The digests of the last entries, oldest first.
#[derive(Debug, Default)]
pub(crate) struct RecentDigests(VecDeque<ConsistencyChecksum>);

impl RecentDigests {
    pub(crate) fn push(&mut self, own: ConsistencyChecksum) {
        // Installing a snapshot leaves a gap, and lookups need consecutive entries.
        if self.0.back().is_some_and(|last| last.seq + 1 != own.seq) {
            self.0.clear();
        }
        if self.0.len() >= RECENT_DIGESTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(own);
    }

    /// Whether the checksum matches the local digest of its entry. `None` if that entry is not among the recent ones.
    pub(super) fn agrees_with(&self, claim: ConsistencyChecksum) -> Option<bool> {
        let position = usize::try_from(claim.seq.checked_sub(self.0.front()?.seq)?).ok()?;
        Some(self.0.get(position)?.digest == claim.digest)
    }
}

#[derive(Debug, Default)]
pub(crate) struct DivergenceDetector {
    recent: RecentDigests,
    /// For each other node, whether its latest checksum differed from the local one.
    differs: BTreeMap<NodeId, bool>,
}

impl DivergenceDetector {
    pub(crate) fn record_local(&mut self, own: ConsistencyChecksum) {
        self.recent.push(own);
    }

    pub(crate) fn record_remote(&mut self, node: NodeId, claim: ConsistencyChecksum) {
        let Some(agrees) = self.recent.agrees_with(claim) else { return };
        let differs = !agrees;
        if self.differs.insert(node, differs) != Some(differs) && differs {
            blixard_util::error!(%node, seq = claim.seq, "another node's replica differs from this one's");
        }
    }

    /// Fails if a majority of the voters disagree with this node, which means that this replica is wrong.
    pub(crate) fn check(&self, state: &State, own: NodeId) -> Result<(), String> {
        let voters = state.nodes.voters().count();
        let disagreeing =
            state.nodes.voters().filter(|node| node.id != own && self.differs.get(&node.id) == Some(&true)).count();
        if 2 * disagreeing <= voters {
            return Ok(());
        }
        Err(format!("{disagreeing} of {voters} voters reached a different state from this node's at the same entry"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_engine_state::{Command, ENTRY_FORMAT, Entry, EntryId, NodeRole, Principal, Role};
    use blixard_util::clock::HybridTime;

    fn three_voters() -> State {
        let mut state = State::new();
        let text = str::to_owned;
        let mut apply = |by: Principal, command: Command| {
            let id = EntryId { node: NodeId(1), boot: 1, n: state.seq() + 1 };
            let at = HybridTime::from_millis(1_000 + state.seq());
            let (next, outcome, _) = state.apply(state.seq() + 1, &Entry { id, at, by, commands: vec![command] });
            outcome.unwrap();
            state = next;
        };
        let init = Command::Init {
            cluster: text("c"),
            node: text("alpha"),
            admin: text("root"),
            admin_uid: 0,
            rules: Some(ENTRY_FORMAT),
        };
        apply(Principal::Agent, init);
        apply(Principal::User(text("root")), Command::UserSet { name: text("ann"), role: Role::Viewer, uid: None });
        for (index, name) in [(1, "beta"), (2, "gamma")] {
            let (secret_sha256, role) = ([index; 32], NodeRole::Voter);
            apply(Principal::User(text("root")), Command::InviteNew { secret_sha256, role, expires_ms: 100_000 });
            let (name, address, release) = (text(name), format!("{name}!5640"), text("1"));
            apply(
                Principal::Agent,
                Command::NodeJoin { secret_sha256, name, address, entry_format: ENTRY_FORMAT, release },
            );
        }
        state
    }

    fn claim(seq: u64, digest: u64) -> ConsistencyChecksum {
        ConsistencyChecksum { seq, digest }
    }

    #[test]
    fn a_replica_is_wrong_when_a_majority_disagrees() {
        let (state, own) = (three_voters(), NodeId(1));
        let mut detector = DivergenceDetector::default();
        (1..=10).for_each(|seq| detector.record_local(claim(seq, seq * 7)));
        detector.record_remote(NodeId(2), claim(9, 63));
        detector.record_remote(NodeId(3), claim(9, 1));
        assert!(detector.check(&state, own).is_ok(), "one of three is not a majority");
        detector.record_remote(NodeId(2), claim(10, 1));
        assert!(detector.check(&state, own).unwrap_err().contains("2 of 3 voters"));
        detector.record_remote(NodeId(3), claim(10, 70));
        assert!(detector.check(&state, own).is_ok(), "the replicas agree again");
    }

    #[test]
    fn checksums_outside_the_window_are_ignored() {
        let (state, own) = (three_voters(), NodeId(1));
        let mut detector = DivergenceDetector::default();
        (5..=10).for_each(|seq| detector.record_local(claim(seq, 7)));
        for seq in [0, 4, 11, u64::MAX] {
            (2..=3).for_each(|node| detector.record_remote(NodeId(node), claim(seq, 1)));
        }
        // After a snapshot is installed, earlier digests are forgotten.
        detector.record_local(claim(100, 7));
        (2..=3).for_each(|node| detector.record_remote(NodeId(node), claim(7, 1)));
        assert!(detector.check(&state, own).is_ok());
        (101..101 + 2 * RECENT_DIGESTS_MAX as u64).for_each(|seq| detector.record_local(claim(seq, 7)));
        assert_eq!(detector.recent.0.len(), RECENT_DIGESTS_MAX);
    }
}
