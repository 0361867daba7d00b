//! Determinism: the same log gives the same state on replay, from a snapshot, with duplicate entries and after
//! encoding.

use super::cluster::{Cluster, NODE, spec, user};
use super::steps::Step;
use crate::model_check::check_against_model;
use blixard::engine::state::{DecodeError, Entry, EntryId, STATE_FORMAT, State, VmVerb};
use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;

fn replay(mut state: State, entries: &[Entry]) -> State {
    for entry in entries {
        (state, _, _) = state.apply(state.seq() + 1, entry);
    }
    state
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("regressions"))),
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_same_log_gives_the_same_state(steps in proptest::collection::vec(any::<Step>(), 1..80), cut in any::<prop::sample::Index>()) {
        let cluster = check_against_model(&steps);
        let (log, state) = (&cluster.log, &cluster.state);
        let again = replay(State::new(), log);
        prop_assert_eq!(&again, state);
        prop_assert_eq!(again.hash(), state.hash());

        let (before, after) = log.split_at(cut.index(log.len()));
        let snapshot = State::decode(&replay(State::new(), before).encode()).unwrap();
        prop_assert_eq!(replay(snapshot, after), again);

        let bytes: Vec<Vec<u8>> = log.iter().map(Entry::encode).collect();
        let decoded: Vec<Entry> = bytes.iter().map(|bytes| Entry::decode(bytes).unwrap()).collect();
        prop_assert_eq!(&decoded, log);

        let twice: Vec<Entry> = before.iter().chain(before).chain(after).cloned().collect();
        let twice = replay(State::new(), &twice);
        // Duplicates shift the sequence numbers that objects record for their last change, but nothing else.
        let summary = |state: &State| state.vms().map(|vm| (vm.id, vm.name.clone(), vm.actual, vm.generation, vm.version)).collect::<Vec<_>>();
        prop_assert_eq!(summary(&twice), summary(state));
        prop_assert_eq!(twice.ipam().pools().map(|p| p.leases().len()).sum::<usize>(), state.vms().len());

        let again = replay(state.clone(), log);
        prop_assert_eq!(again.hash(), state.hash(), "reapplying the log changes nothing");
        prop_assert_eq!(again.seq(), 2 * state.seq());
    }
}

proptest! {
    /// The invariants hold even for corrupted entries. Otherwise bad input could not be distinguished from a bug.
    #[test]
    fn no_entry_breaks_an_invariant(
        steps in proptest::collection::vec(any::<Step>(), 30),
        flips in proptest::collection::vec((any::<prop::sample::Index>(), 1_u8..), 30),
    ) {
        let mut cluster = check_against_model(&steps);
        let log = cluster.log.clone();
        for (boot, (entry, (at, flip))) in (2..).zip(log.iter().rev().zip(flips)) {
            let mut bytes = entry.encode();
            let at = at.index(bytes.len());
            bytes[at] ^= flip;
            if let Ok(mut corrupted) = Entry::decode(&bytes) {
                // Otherwise the entry would be rejected for its id or timestamp, which other tests cover.
                corrupted.id = EntryId { node: NODE, boot, n: 1 };
                corrupted.at = corrupted.at.max(cluster.state.newest_timestamp(NODE).unwrap());
                // The fixture checks the invariants.
                let _outcome = cluster.apply(corrupted);
            }
        }
    }

    #[test]
    fn decoding_arbitrary_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
        let with_format: Vec<u8> = [1].into_iter().chain(bytes).collect();
        let _refused = (State::decode(&with_format), Entry::decode(&with_format));
    }

    #[test]
    fn a_damaged_state_is_refused(at in any::<prop::sample::Index>(), flip in 1_u8..) {
        let mut cluster = Cluster::new();
        cluster.running_vm(spec());
        let mut bytes = cluster.state.encode();
        let at = at.index(bytes.len());
        bytes[at] ^= flip;
        prop_assert!(State::decode(&bytes).is_err());
    }
}

#[test]
fn truncated_or_foreign_bytes_do_not_decode() {
    let mut cluster = Cluster::new();
    let vm = cluster.running_vm(spec());
    cluster.verb(vm, VmVerb::Kill).unwrap();
    let (state, entry) = (cluster.state.encode(), cluster.log[0].encode());
    assert_eq!(State::decode(&state).as_ref(), Ok(&cluster.state));
    assert!(matches!(State::decode(&[]), Err(DecodeError::Damaged(_))));
    let mut other = state.clone();
    other[0] = STATE_FORMAT + 1;
    let error = State::decode(&other).unwrap_err();
    assert_eq!(
        error.to_string(),
        format!("it has format {}, and this blixard knows format {STATE_FORMAT}", STATE_FORMAT + 1)
    );
    for cut in 1..state.len() {
        assert!(State::decode(&state[..cut]).is_err(), "cut at {cut}");
    }
    for cut in 1..entry.len() {
        assert!(Entry::decode(&entry[..cut]).is_err(), "cut at {cut}");
    }
    let mut longer = entry.clone();
    longer.push(0);
    assert!(matches!(Entry::decode(&longer), Err(DecodeError::Damaged(_))));
}

#[test]
fn a_different_state_has_a_different_hash() {
    let mut cluster = Cluster::new();
    let mut hashes = vec![cluster.state.hash()];
    let vm = cluster.running_vm(spec());
    hashes.push(cluster.state.hash());
    cluster.verb(vm, VmVerb::Pause).unwrap();
    hashes.push(cluster.state.hash());
    cluster.submit(user("root"), super::cluster::verb(vm, VmVerb::Delete)).unwrap_err();
    hashes.push(cluster.state.hash());
    hashes.dedup();
    assert_eq!(hashes.len(), 4, "a rejected entry is still recorded as submitted");
}
