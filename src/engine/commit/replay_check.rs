//! Verifies that replaying the log reaches the decisions of the original run.
//!
//! The watermark holds the hash of the records up to it and the digest of the decisions about them. Under the rules of
//! the first release it has no digest. Then the digests that lease renewals carry in the log are compared instead,
//! which leaves the entries after the last renewal unchecked.
//! A single node may have no renewals, so recovery also compares its results with the audit trail.

use super::divergence::RecentDigests;
use super::speculative_apply::RecordCheckpoint;
use crate::storage::replica::{ReplayError, consistency_checksum};
use blixard_engine_log::Watermark;
use blixard_engine_state::NodeId;

/// The check of one replay, from a snapshot up to the watermark.
#[derive(Debug)]
pub(crate) struct ReplayCheck {
    watermark: Watermark,
    /// The node that owns the log, if known.
    own_node: Option<NodeId>,
    replayed: RecentDigests,
    /// The newest entry for which some node logged the digest that the replay reached.
    confirmed: Option<u64>,
    /// The newest entry for which this node logged another digest.
    disputed: Option<u64>,
}

impl ReplayCheck {
    /// The check of a replay that starts after the entry `from`. None if there is nothing to check.
    pub(crate) fn new(watermark: Option<Watermark>, from: u64, own_node: Option<NodeId>) -> Option<ReplayCheck> {
        let watermark = watermark.filter(|watermark| watermark.seq > from)?;
        Some(ReplayCheck { watermark, own_node, replayed: RecentDigests::default(), confirmed: None, disputed: None })
    }

    /// The entry at which the check ends.
    pub(crate) fn end(&self) -> u64 {
        self.watermark.seq
    }

    /// Whether the watermark has a digest, which makes other evidence unnecessary.
    pub(super) fn has_digest(&self) -> bool {
        self.watermark.digest.is_some()
    }

    /// Processes the next replayed entry, and ends the check when the entry is at the watermark.
    ///
    /// # Errors
    /// The records are not the acknowledged ones, or they were decided differently.
    pub(crate) fn advance(check: &mut Option<ReplayCheck>, position: &RecordCheckpoint) -> Result<(), ReplayError> {
        let Some(pending) = check else { return Ok(()) };
        pending.compare_claims(position);
        check.take_if(|check| check.end() == position.seq).map_or(Ok(()), |check| check.verdict(position))
    }

    fn compare_claims(&mut self, position: &RecordCheckpoint) {
        self.replayed.push(consistency_checksum(position.seq, &position.digest));
        for (node, claim) in &position.claims {
            match self.replayed.agrees_with(*claim) {
                Some(true) => self.confirmed = self.confirmed.max(Some(claim.seq)),
                Some(false) if self.own_node.is_none_or(|own_node| own_node == *node) => {
                    self.disputed = self.disputed.max(Some(claim.seq));
                }
                _ => {}
            }
        }
    }

    fn verdict(&self, position: &RecordCheckpoint) -> Result<(), ReplayError> {
        let Watermark { seq, chain, digest } = self.watermark;
        if chain != position.chain {
            return Err(ReplayError::Damaged(format!("the records up to {seq} are not those that were acknowledged")));
        }
        let differs_at = match digest {
            Some(digest) => (digest != position.digest).then_some(seq),
            // Digests are cumulative. If a later checksum matches, an earlier mismatch came from a copy that has since
            // been replaced.
            None => self.disputed.filter(|_| self.disputed > self.confirmed),
        };
        differs_at.map_or(Ok(()), |seq| Err(decided_differently(seq)))
    }
}

/// The error for a replay that has diverged from the original run by this entry.
pub(super) fn decided_differently(seq: u64) -> ReplayError {
    ReplayError::Version(format!(
        "replaying the entries up to {seq} leads to other decisions than the original run made"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_engine_log::ChainHash;

    const OWN: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    fn digest(seq: u64) -> ChainHash {
        [u8::try_from(seq).unwrap(); 16]
    }

    /// Replays ten entries. Each claim is (its entry, its node, whether it agrees) and is about the entry before.
    fn replay(watermark_digest: Option<ChainHash>, claims: &[(u64, NodeId, bool)]) -> Result<(), ReplayError> {
        let mut check =
            ReplayCheck::new(Some(Watermark { seq: 10, chain: [7; 16], digest: watermark_digest }), 0, Some(OWN));
        for seq in 1..=10 {
            let claims = claims.iter().filter(|(at, ..)| *at == seq);
            let claims = claims.map(|(_, node, agrees)| {
                (*node, consistency_checksum(seq - 1, &digest(if *agrees { seq - 1 } else { 99 })))
            });
            let position = RecordCheckpoint { seq, chain: [7; 16], digest: digest(seq), claims: claims.collect() };
            ReplayCheck::advance(&mut check, &position)?;
        }
        assert!(check.is_none());
        Ok(())
    }

    #[test]
    fn the_digest_of_the_watermark_decides() {
        replay(Some(digest(10)), &[(5, OWN, false)]).unwrap();
        assert!(matches!(replay(Some(digest(99)), &[(5, OWN, true)]), Err(ReplayError::Version(_))));
    }

    #[test]
    fn without_a_digest_the_lease_renewals_decide() {
        replay(None, &[(3, OWN, true), (5, OTHER, false)]).unwrap();
        let refused = replay(None, &[(3, OTHER, true), (5, OWN, false)]).unwrap_err();
        assert!(matches!(&refused, ReplayError::Version(message) if message.contains("up to 4")), "{refused}");
    }

    #[test]
    fn a_wrong_claim_of_a_replaced_copy_is_ignored() {
        replay(None, &[(5, OWN, false), (7, OTHER, true)]).unwrap();
    }
}
