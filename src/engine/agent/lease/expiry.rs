//! Lease expiry: the failure detector for other nodes. This node's own lease is renewed by
//! [`LeaseHolder`](super::renew::LeaseHolder).
//!
//! No wall clock is involved. The holder measures the lease from before it submitted the renewal. An observer measures
//! from when it applied the renewal, which is later, and adds a drift allowance and a grace period. A lease therefore
//! never expires for other nodes before it expires for its holder. An observer whose host is suspended waits longer
//! still.

use blixard_engine::Engine;
use blixard_engine_log::Role;
use blixard_engine_state::{Command, Lease, NodeId, Principal, State};
use blixard_util::mutants::{Mutant, injected};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The delay before an expiry is submitted again.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Lease settings. The configuration checks that they are safe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseOptions {
    /// The length of this node's lease.
    pub length_ms: u64,
    /// The largest tolerated difference in clock rate between two hosts.
    pub drift_percent: u32,
    /// Extra time to wait before another node's lease is declared expired.
    pub grace_ms: u64,
}

impl LeaseOptions {
    /// How long observers wait before they expire a lease of this length.
    fn expiry_delay(self, length_ms: u64) -> Duration {
        let drift_ms = length_ms.saturating_mul(u64::from(self.drift_percent)).div_ceil(100);
        Duration::from_millis(length_ms.saturating_add(drift_ms).saturating_add(self.grace_ms))
    }
}

/// The latest renewal counter of each other node, and when it was first observed.
#[derive(Debug, Default)]
struct ObservedRenewals(BTreeMap<NodeId, (u64, Instant)>);

impl ObservedRenewals {
    /// Records new renewals. Returns the expired leases and the time of the next expiry.
    fn scan(
        &mut self,
        state: &State,
        this_node: NodeId,
        options: LeaseOptions,
        now: Instant,
    ) -> (Vec<(NodeId, u64)>, Option<Instant>) {
        self.0.retain(|id, _| state.nodes.get(*id).is_some());
        let (mut overdue, mut next) = (Vec::new(), None);
        for node in state.nodes.iter().filter(|node| node.id != this_node) {
            let Lease { counter, length_ms, expired } = node.lease;
            let observed = self.0.entry(node.id).or_insert((counter, now));
            if observed.0 != counter {
                *observed = (counter, now);
            }
            if counter == 0 || expired || node.lease.is_unbounded() {
                continue;
            }
            let delay = if injected(Mutant::LeaseHasty) {
                Duration::from_millis(length_ms)
            } else {
                options.expiry_delay(length_ms)
            };
            // A lease that overflows the clock never expires.
            let Some(end) = observed.1.checked_add(delay) else { continue };
            if end <= now {
                overdue.push((node.id, counter));
            } else {
                next = Some(next.map_or(end, |next: Instant| next.min(end)));
            }
        }
        (overdue, next)
    }
}

/// Watches other nodes' leases until `stop`. Only the leader submits expiries.
pub(crate) async fn watch(
    engine: Engine,
    this_node: NodeId,
    options: LeaseOptions,
    stop: CancellationToken,
) -> Result<(), String> {
    let mut changes = engine.coalesced_changes();
    let mut observed = ObservedRenewals::default();
    loop {
        changes.mark_seen();
        let (overdue, next) = observed.scan(&engine.state(), this_node, options, Instant::now());
        let should_expire = !overdue.is_empty() && engine.health().role == Role::Leader;
        for (node, counter) in overdue.iter().filter(|_| should_expire) {
            let expire = Command::LeaseExpire { node: *node, counter: *counter };
            if let Err(refusal) = engine.submit(Principal::Agent, vec![expire]).await {
                blixard_util::warn!(%node, %refusal, "cannot report an expired lease; retrying");
            }
        }
        // The leader retries rejected expiries. A follower has nothing to do: if it becomes the leader, other nodes'
        // renewals wake it.
        let next = if should_expire { Some(Instant::now() + RETRY_DELAY) } else { next };
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = changes.changed() => changed?,
            () = tokio::time::sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_engine_state::{Entry, EntryId, NodeVerb};
    use blixard_util::clock::HybridTime;

    fn apply(state: &mut State, node: u64, by: Principal, command: Command) {
        let last = state.nodes.last_entry_of(NodeId(node)).map_or(0, |(_, n)| n);
        let id = EntryId { node: NodeId(node), boot: 1, n: last + 1 };
        let at = HybridTime::from_millis(1_000_000 + state.seq());
        let (next, outcome, _) = state.apply(state.seq() + 1, &Entry { id, at, by, commands: vec![command] });
        outcome.unwrap();
        *state = next;
    }

    const OPTIONS: LeaseOptions = LeaseOptions { length_ms: 10_000, drift_percent: 20, grace_ms: 2_000 };

    fn two_nodes() -> State {
        let mut state = State::new();
        let text = str::to_owned;
        let init = Command::Init {
            cluster: text("c"),
            node: text("alpha"),
            admin: text("root"),
            admin_uid: 0,
            rules: Some(blixard_engine_state::ENTRY_FORMAT),
        };
        apply(&mut state, 1, Principal::Agent, init);
        let (secret_sha256, role) = ([7; 32], blixard_engine_state::NodeRole::Voter);
        let invite = Command::InviteNew { secret_sha256, role, expires_ms: 2_000_000 };
        apply(&mut state, 1, Principal::User(text("root")), invite);
        let join = Command::NodeJoin {
            secret_sha256,
            name: text("beta"),
            address: text("beta!5640"),
            entry_format: blixard_engine_state::ENTRY_FORMAT,
            release: text("1"),
        };
        apply(&mut state, 1, Principal::Agent, join);
        state
    }

    #[test]
    fn a_lease_expires_later_for_observers_than_for_its_holder() {
        let mut state = two_nodes();
        let (mut observed, start) = (ObservedRenewals::default(), Instant::now());
        let at = |ms: u64| start + Duration::from_millis(ms);
        assert_eq!(
            observed.scan(&state, NodeId(1), OPTIONS, at(0)),
            (vec![], None),
            "a node that never had a lease cannot expire"
        );
        apply(
            &mut state,
            2,
            Principal::Agent,
            Command::LeaseRenew { counter: 1, length_ms: 10_000, claim: Default::default() },
        );
        assert_eq!(observed.scan(&state, NodeId(1), OPTIONS, at(1_000)), (vec![], Some(at(15_000))));
        assert_eq!(observed.scan(&state, NodeId(1), OPTIONS, at(14_999)).0, vec![]);
        assert_eq!(observed.scan(&state, NodeId(1), OPTIONS, at(15_000)).0, vec![(NodeId(2), 1)]);
        apply(
            &mut state,
            2,
            Principal::Agent,
            Command::LeaseRenew { counter: 2, length_ms: 10_000, claim: Default::default() },
        );
        assert_eq!(observed.scan(&state, NodeId(1), OPTIONS, at(15_001)), (vec![], Some(at(29_001))));
        apply(&mut state, 1, Principal::Agent, Command::LeaseExpire { node: NodeId(2), counter: 1 });
        assert!(!state.nodes.get(NodeId(2)).unwrap().lease.expired, "it was renewed meanwhile");
        apply(&mut state, 1, Principal::Agent, Command::LeaseExpire { node: NodeId(2), counter: 2 });
        assert!(state.nodes.get(NodeId(2)).unwrap().lease.expired);
        assert_eq!(observed.scan(&state, NodeId(1), OPTIONS, at(99_000)), (vec![], None), "a lease expires only once");
        assert_eq!(
            observed.scan(&state, NodeId(2), OPTIONS, at(99_000)),
            (vec![], None),
            "a node does not watch its own lease"
        );
    }

    #[test]
    fn an_unbounded_lease_never_expires() {
        let mut state = two_nodes();
        let renewal = Command::LeaseRenew { counter: 1, length_ms: Lease::UNBOUNDED_MS, claim: Default::default() };
        apply(&mut state, 1, Principal::Agent, renewal);
        let (mut observed, start) = (ObservedRenewals::default(), Instant::now());
        for now in [start, start + Duration::from_secs(1 << 30)] {
            assert_eq!(observed.scan(&state, NodeId(2), OPTIONS, now), (vec![], None));
        }
    }

    #[test]
    fn removed_nodes_are_forgotten() {
        let mut state = two_nodes();
        let (mut observed, start) = (ObservedRenewals::default(), Instant::now());
        observed.scan(&state, NodeId(1), OPTIONS, start);
        assert_eq!(observed.0.len(), 1);
        let command = Command::Node { node: NodeId(2), verb: NodeVerb::Remove, conditions: Default::default() };
        apply(
            &mut state,
            1,
            Principal::Agent,
            Command::LeaseRenew { counter: 1, length_ms: 10_000, claim: Default::default() },
        );
        let up = Command::NodeUp {
            host_boot: "b".into(),
            hypervisor: "simulated".into(),
            memory_bytes: 1,
            cpus: 1,
            vcpus_max: None,
            arch: "x86_64".into(),
            disk_bytes: 0,
        };
        apply(&mut state, 1, Principal::Agent, up);
        apply(&mut state, 1, Principal::User("root".into()), command);
        observed.scan(&state, NodeId(1), OPTIONS, start);
        assert!(observed.0.is_empty());
    }
}
