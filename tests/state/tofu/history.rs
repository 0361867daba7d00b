//! The parts of states in the archive: uploads, retention and keys.

use super::{KEY, append, commit, key_verb, lock, prod, tofu, update, wrapped, write};
use crate::cluster::{Cluster, node_verb, user};
use crate::reschedule::{submit_from, three_nodes};
use blixard::engine::state::restore::FirstNode;
use blixard::engine::state::tofu::{PART_BYTES_MAX, PARTS_MAX, StateWrite, UPLOAD_IDLE_MS, WorkspaceChanges};
use blixard::engine::state::{Command, KeyVerb, NodeVerb, Principal, Reply, SettingsChanges, TofuVerb};
use blixard::text::Code;

fn empty() -> Cluster {
    prod(WorkspaceChanges::default())
}

#[test]
fn concurrent_uploads_do_not_mix_and_need_all_their_parts() {
    let mut cluster = empty();
    cluster.run(&[append(7, 0, "one "), append(8, 0, "other "), append(7, 1, "two ")]);
    for gap in [append(7, 3, "?"), append(7, 1, "?"), append(9, 1, "?"), commit(7, 4, ("a", 1, 'x'))] {
        assert_eq!(cluster.tofu("ann", gap), Err(Code::Again));
    }
    assert!(cluster.prod().versions.current().is_none());
    assert_eq!(cluster.tofu("ann", commit(7, 3, ("a", 1, 'x'))), Ok(Reply::Created(1)));
    assert_eq!(cluster.tofu("ann", commit(7, 3, ("a", 1, 'x'))), Ok(Reply::Unchanged));
    assert_eq!(cluster.tofu("ann", commit(8, 2, ("a", 1, 'y'))), Err(Code::Stale));
    assert_eq!(cluster.tofu("ann", TofuVerb::Abort { upload: 8 }), Ok(Reply::Done));
    // A repeated upload of the current state is dropped.
    cluster.run(&[append(9, 0, "again "), commit(9, 2, ("a", 1, 'x'))]);
    assert_eq!(cluster.stored_states(), ["one two a/1/x"]);
    let version = cluster.prod().versions.current().unwrap();
    assert_eq!((version.parts, version.stored_bytes, cluster.blobs().len()), (3, 13, 1));
}

#[test]
fn uploads_are_limited_and_expire() {
    let mut cluster = empty();
    let oversized = TofuVerb::Append { upload: 1, index: 0, part: vec![0; PART_BYTES_MAX + 1].into() };
    assert_eq!(cluster.tofu("ann", oversized), Err(Code::TooLong));
    assert_eq!(cluster.tofu("ann", append(1, PARTS_MAX, "")), Err(Code::TooLong));
    (1..=16).for_each(|upload| cluster.run(&[append(upload, 0, "")]));
    assert_eq!(cluster.tofu("ann", append(17, 0, "")), Err(Code::Again));
    cluster.pass_ms(UPLOAD_IDLE_MS - 1);
    cluster.run(&[append(1, 1, ""), write(None, ("a", 1, 'x'))]);
    cluster.now_ms += 1;
    cluster.run(&[append(17, 0, "")]);
    assert_eq!(cluster.prod().upload_count(), 2);
    assert_eq!(cluster.tofu("ann", commit(2, 2, ("a", 2, 'x'))), Err(Code::Again));
    cluster.run(&[commit(1, 3, ("a", 2, 'x')), TofuVerb::Remove]);
    assert!(cluster.blobs().is_empty());
}

#[test]
fn versions_are_pruned_by_count_and_by_the_time_since_they_were_replaced() {
    let keep = |count| WorkspaceChanges { keep_versions: Some(count), keep_age_ms: Some(1_000), ..Default::default() };
    let mut cluster = prod(keep(3));
    (1..=4).for_each(|serial| cluster.run(&[write(None, ("a", serial, 'x'))]));
    assert_eq!(cluster.stored_states(), ["a/2/x", "a/3/x", "a/4/x"]);
    cluster.run(&[TofuVerb::Set(keep(2))]);
    assert_eq!(cluster.stored_states(), ["a/3/x", "a/4/x"]);
    cluster.pass_ms(1_000_000);
    assert_eq!(cluster.stored_states(), ["a/4/x"]);
    cluster.run(&[write(None, ("a", 5, 'x'))]);
    cluster.pass_ms(999);
    cluster.run(&[TofuVerb::DeleteState]);
    assert!(cluster.prod().versions.current().is_none());
    assert_eq!(cluster.stored_states(), ["a/4/x", "a/5/x"]);
    cluster.pass_ms(1);
    assert_eq!(cluster.stored_states(), ["a/5/x"]);
    cluster.pass_ms(999);
    assert!(cluster.blobs().is_empty());
    assert_eq!(cluster.tofu("ann", write(None, ("b", 1, 'x'))), Ok(Reply::Created(6)));
}

#[test]
fn a_restore_keeps_states_and_drops_locks_and_uploads() {
    let mut cluster = empty();
    cluster.run(&[write(None, ("a", 1, 'x')), append(7, 0, "half"), lock("1")]);
    cluster.state = cluster.state.restored(&FirstNode { name: "omega", address: "", release: "1", now_ms: 0 }).unwrap();
    let node = cluster.state.nodes.iter().next().unwrap().id.0;
    submit_from(&mut cluster, node, key_verb(KeyVerb::Held { ids: vec![KEY.to_owned()] })).unwrap();
    assert_eq!((cluster.lock_id(), cluster.prod().upload_count(), cluster.blobs().len()), (None, 0, 1));
    assert_eq!(cluster.stored_states(), ["a/1/x"]);
}

#[test]
fn after_a_rotation_writes_and_rewraps_need_the_new_key() {
    let mut cluster = empty();
    cluster.run(&[write(None, ("a", 1, 'x'))]);
    cluster.submit_ok(user("root"), key_verb(KeyVerb::Rotate));
    cluster.submit_ok(Principal::Agent, key_verb(KeyVerb::Add { id: "key-2".to_owned() }));
    assert_eq!(cluster.tofu("ann", write(None, ("a", 2, 'x'))), Err(Code::Again));
    let rewrap = |version, key| TofuVerb::Rewrap { version, data_key: wrapped(key) };
    assert_eq!(cluster.tofu("root", rewrap(1, "key-2")), Err(Code::Denied));
    for (version, key, reply) in [
        (9, "key-2", Reply::Unchanged),
        (1, "key-2", Reply::Done),
        (1, "key-2", Reply::Unchanged),
        (1, KEY, Reply::Unchanged),
    ] {
        assert_eq!(cluster.submit_ok(Principal::Agent, tofu(rewrap(version, key))), reply);
    }
    cluster.run(&[TofuVerb::Write(Box::new(StateWrite { data_key: wrapped("key-2"), ..update(None, ("a", 2, 'x')) }))]);
    assert!(cluster.state.workspaces.versions().all(|(_, version)| version.data_key.key_id == "key-2"));
}

#[test]
fn a_state_never_depends_on_a_key_that_one_node_could_lose() {
    let mut cluster = three_nodes();
    cluster.submit_ok(Principal::Agent, key_verb(KeyVerb::Add { id: KEY.to_owned() }));
    cluster.run(&[TofuVerb::Create(WorkspaceChanges::default())]);
    assert_eq!(cluster.tofu("ann", write(None, ("a", 1, 'x'))), Err(Code::Again));
    submit_from(&mut cluster, 3, key_verb(KeyVerb::Held { ids: vec![KEY.to_owned()] })).unwrap();
    cluster.run(&[write(None, ("a", 1, 'x'))]);
    cluster.submit_ok(Principal::Agent, key_verb(KeyVerb::Held { ids: Vec::new() }));
    let (code, message) = cluster.submit_err(user("root"), node_verb(3, NodeVerb::Remove));
    assert!(code == Code::Busy && message.contains("only copy of the cluster key"), "{message}");
}

#[test]
fn only_retention_can_be_set_on_a_full_disk() {
    let keep = WorkspaceChanges { keep_versions: Some(1), keep_age_ms: Some(1_000), ..WorkspaceChanges::default() };
    assert!(tofu(TofuVerb::Set(keep.clone())).frees_resources());
    assert!(!tofu(TofuVerb::Set(WorkspaceChanges { require_lock: Some(true), ..keep })).frees_resources());
    let changes = SettingsChanges { history_keep_ms: Some(0), history_size_bytes: Some(1 << 20), ..Default::default() };
    assert!(Command::SettingsSet { changes: changes.clone() }.frees_resources());
    assert!(!Command::SettingsSet { changes: SettingsChanges { private: Some(true), ..changes } }.frees_resources());
}
