//! Determinism: the same log gives the same state on replay, from a snapshot, with duplicate entries and after
//! encoding.

use super::cluster::{Cluster, NODE, image, node_up, spec, user};
use super::steps::Step;
use crate::model_check::check_against_model;
use blixard::engine::state::rules::RULES_POSITIONAL;
use blixard::engine::state::{
    Command, DecodeError, ENTRY_FORMAT, ENTRY_FORMAT_MIN, Entry, EntryId, Principal, Role, STATE_FORMAT,
    STATE_FORMAT_MIN, State, VmVerb,
};
use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;
use sha2::{Digest, Sha256};

fn replay(mut state: State, entries: &[Entry]) -> State {
    for entry in entries {
        (state, _, _) = state.apply(state.seq() + 1, entry);
    }
    state
}

/// A cluster with a running VM, under the rules of the first release or of this one.
fn sample_cluster(is_positional: bool) -> Cluster {
    let mut cluster = Cluster::empty();
    let rules = (!is_positional).then_some(ENTRY_FORMAT);
    let init = Command::Init { cluster: "c".into(), node: "alpha".into(), admin: "root".into(), admin_uid: 0, rules };
    for command in [init, node_up("boot-1"), image("tiny")] {
        cluster.submit_ok(Principal::Agent, command);
    }
    cluster.submit_ok(user("root"), Command::UserSet { name: "ann".into(), role: Role::Operator, uid: Some(1) });
    cluster.running_vm(spec());
    cluster
}

/// Valid entries in the encoding of this format, without the format byte.
fn entry_bodies(format: u8) -> Vec<Vec<u8>> {
    let log = sample_cluster(format <= RULES_POSITIONAL).log;
    // An entry is written in the oldest format that has its commands, so the bootstrap command selects the encoding.
    let init = log[0].commands.clone();
    let encode = |mut entry: Entry| {
        entry.commands.extend(init.clone());
        entry.encode().split_off(1)
    };
    log.into_iter().map(encode).collect()
}

/// A state's collections reserve memory for the length that they claim. Only the hash guards against a huge one.
fn starts_a_long_length(state_format: u8, byte: u8) -> bool {
    // A varint's continuation bit in postcard; array 32 and map 32 in MessagePack.
    if state_format == STATE_FORMAT_MIN { byte >= 0x80 } else { matches!(byte, 0xdd | 0xdf) }
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("regressions"))),
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_same_log_gives_the_same_state(
        steps in proptest::collection::vec(any::<Step>(), 1..80),
        cut in any::<prop::sample::Index>(),
    ) {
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
        let summary = |state: &State| {
            state.vms.iter().map(|vm| (vm.id, vm.name.clone(), vm.power.actual(), vm.power.generation(), vm.version)).collect::<Vec<_>>()
        };
        prop_assert_eq!(summary(&twice), summary(state));
        prop_assert_eq!(twice.ipam.pools().map(|p| p.leases().len()).sum::<usize>(), state.vms.iter().len());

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
                corrupted.at = corrupted.at.max(cluster.state.nodes.newest_timestamp(NODE).unwrap());
                // The fixture checks the invariants.
                let _outcome = cluster.apply(corrupted);
            }
        }
    }

    /// The arbitrary bytes follow a valid prefix, so that they reach every depth of the decoder.
    #[test]
    fn arbitrary_bytes_do_not_panic_an_entry_decoder(
        (pick, cut) in any::<(prop::sample::Index, prop::sample::Index)>(),
        tail in proptest::collection::vec(any::<u8>(), 0..400),
    ) {
        for format in ENTRY_FORMAT_MIN..=ENTRY_FORMAT {
            let bodies = entry_bodies(format);
            let body: &[u8] = pick.get::<Vec<u8>>(&bodies);
            let decode = |body: &[u8], tail: &[u8]| Entry::decode(&[&[format][..], body, tail].concat());
            prop_assert!(decode(body, &[]).is_ok(), "the decoder of format {} is not reached", format);
            for prefix in [&[][..], &body[..cut.index(body.len())]] {
                let decoded = decode(prefix, &tail);
                prop_assert!(matches!(decoded, Ok(_) | Err(DecodeError::Damaged(_))), "{:?}", decoded);
            }
        }
    }

    /// As for entries, with a correct hash, which would otherwise reject the bytes before the decoder sees them.
    #[test]
    fn arbitrary_bytes_do_not_panic_a_state_decoder(
        cut in any::<prop::sample::Index>(),
        tail in proptest::collection::vec(any::<u8>(), 0..400),
    ) {
        for format in STATE_FORMAT_MIN..=STATE_FORMAT {
            let state = sample_cluster(format == STATE_FORMAT_MIN).state;
            prop_assert_eq!(state.format(), format, "this format needs a sample");
            let mut body = Vec::new();
            state.write_body(&mut body).unwrap();
            let decode = |body: &[u8]| State::decode(&[&[format][..], Sha256::digest(body).as_slice(), body].concat());
            prop_assert_eq!(decode(&body), Ok(state), "the decoder of format {} is not reached", format);
            body.truncate(cut.index(body.len()));
            body.extend(tail.iter().filter(|byte| !starts_a_long_length(format, **byte)));
            let decoded = decode(&body);
            prop_assert!(!matches!(decoded, Err(DecodeError::UnknownFormat { .. })), "{:?}", decoded);
        }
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
