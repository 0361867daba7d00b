//! The decisions about locks and writes, row by row.

use super::{Content, lock, prod, prod_in, rollback, state_write, unlock, update, write};
use crate::cluster::Cluster;
use blixard::engine::state::Reply;
use blixard::engine::state::Reply::{Created, Done, Unchanged};
use blixard::engine::state::TofuVerb::{self, Accept, DeleteState, ForceUnlock};
use blixard::engine::state::tofu::AcceptedChange::{Lineage, Serial};
use blixard::engine::state::tofu::{LOCK_INFO_BYTES_MAX, STATE_BYTES_MAX, WorkspaceChanges, WriteEffect, WriteIntent};
use blixard::text::Code::{self, Busy, Invalid, Stale, TooLong};

const CURRENT: Content = ("a", 5, 'x');
const NEXT: Content = ("a", 6, 'x');
const OLDER: Content = ("a", 4, 'x');
const FOREIGN: Content = ("b", 1, 'x');

/// A description, the verbs that come first, the verb to decide, and its outcome.
type Row = (&'static str, Vec<TofuVerb>, TofuVerb, Result<Reply, Code>);

fn with_state(changes: WorkspaceChanges) -> Cluster {
    let mut cluster = prod(changes);
    cluster.run(&[write(None, CURRENT)]);
    cluster
}

/// Each row starts from a workspace whose version 1 is [`CURRENT`]. The pre-check must agree with each write.
fn check(rows: Vec<Row>) {
    let start = with_state(WorkspaceChanges::default());
    for (description, before, verb, expected) in rows {
        let mut cluster = start.clone();
        cluster.run(&before);
        if let TofuVerb::Write(write) = &verb {
            let predicted = cluster.prod().decide_write("ann", &write.intent, &write.summary);
            let is_new = predicted.map(|effect| effect == WriteEffect::NewVersion).map_err(|refusal| refusal.code);
            assert_eq!(is_new, expected.clone().map(|reply| reply != Unchanged), "{description}");
        }
        assert_eq!(cluster.tofu("ann", verb), expected, "{description}");
    }
}

fn require_lock() -> TofuVerb {
    TofuVerb::Set(WorkspaceChanges { require_lock: Some(true), ..WorkspaceChanges::default() })
}

#[test]
fn locking_and_unlocking() {
    let huge = TofuVerb::Lock { id: "1".to_owned(), info: vec![b' '; LOCK_INFO_BYTES_MAX + 1].into() };
    check(vec![
        ("lock: free", vec![], lock("1"), Ok(Done)),
        ("lock: retry", vec![lock("1")], lock("1"), Ok(Unchanged)),
        ("lock: held", vec![lock("1")], lock("2"), Err(Busy)),
        ("lock: released", vec![lock("1"), unlock("1")], lock("2"), Ok(Done)),
        ("lock: late after its unlock", vec![lock("1"), unlock("1")], lock("1"), Err(Stale)),
        ("lock: late after it was broken", vec![lock("1"), ForceUnlock], lock("1"), Err(Stale)),
        ("lock: no id", vec![], lock(""), Err(Invalid)),
        ("lock: two lines", vec![], lock("1\n2"), Err(Invalid)),
        ("lock: long id", vec![], lock(&"1".repeat(129)), Err(Invalid)),
        ("lock: long info", vec![], huge, Err(TooLong)),
        ("unlock: holder", vec![lock("1")], unlock("1"), Ok(Done)),
        ("unlock: free", vec![], unlock("1"), Ok(Unchanged)),
        ("unlock: other", vec![lock("1")], unlock("2"), Err(Stale)),
        ("unlock: retry, relocked", vec![lock("1"), unlock("1"), lock("2")], unlock("1"), Ok(Unchanged)),
        ("unlock: broken, relocked", vec![lock("1"), ForceUnlock, lock("2")], unlock("1"), Err(Stale)),
        ("force: held", vec![lock("1")], ForceUnlock, Ok(Done)),
        ("force: free", vec![], ForceUnlock, Ok(Unchanged)),
        ("delete: held", vec![lock("1")], DeleteState, Err(Busy)),
        ("delete: free", vec![], DeleteState, Ok(Done)),
        ("delete: retry", vec![DeleteState], DeleteState, Ok(Unchanged)),
        ("remove: held", vec![lock("1")], TofuVerb::Remove, Err(Busy)),
        ("remove: free", vec![], TofuVerb::Remove, Ok(Done)),
    ]);
}

#[test]
fn a_write_needs_the_lock_that_is_held() {
    let held = |content| write(Some("1"), content);
    check(vec![
        ("holder", vec![lock("1")], held(NEXT), Ok(Created(2))),
        ("held, no id", vec![lock("1")], write(None, NEXT), Err(Busy)),
        ("held, no id, identical", vec![lock("1")], write(None, CURRENT), Err(Busy)),
        ("held, other id", vec![lock("2")], held(NEXT), Err(Stale)),
        ("held, other id, identical", vec![lock("2")], held(CURRENT), Err(Stale)),
        ("broken", vec![lock("1"), ForceUnlock], held(NEXT), Err(Stale)),
        ("broken, retry", vec![lock("1"), held(NEXT), ForceUnlock], held(NEXT), Ok(Unchanged)),
        ("never locked", vec![], held(NEXT), Err(Stale)),
        ("free, no id", vec![], write(None, NEXT), Ok(Created(2))),
        ("required, no id", vec![require_lock()], write(None, NEXT), Err(Busy)),
        ("required, holder", vec![require_lock(), lock("1")], held(NEXT), Ok(Created(2))),
    ]);
}

#[test]
fn a_write_continues_the_lineage_with_a_higher_serial() {
    let (free, held) = (|content| write(None, content), |content| write(Some("1"), content));
    let mut huge = update(None, NEXT);
    huge.summary.size_bytes = STATE_BYTES_MAX as u64 + 1;
    check(vec![
        ("a gap", vec![], free(("a", 9, 'x')), Ok(Created(2))),
        ("identical", vec![], free(CURRENT), Ok(Unchanged)),
        ("same serial", vec![], free(("a", 5, 'y')), Err(Stale)),
        ("lower serial", vec![], free(OLDER), Err(Stale)),
        ("other lineage", vec![], free(("b", 9, 'x')), Err(Stale)),
        ("legacy lineage", vec![], free(("", 6, 'x')), Ok(Created(2))),
        ("legacy lineage, lower serial", vec![], free(("", 4, 'x')), Err(Stale)),
        ("after a legacy lineage", vec![free(("", 6, 'x'))], free(("b", 7, 'x')), Ok(Created(3))),
        ("after delete", vec![DeleteState], free(FOREIGN), Ok(Created(2))),
        ("after delete, identical", vec![DeleteState], free(CURRENT), Ok(Created(2))),
        ("too large", vec![], TofuVerb::Write(Box::new(huge)), Err(TooLong)),
        ("two lines of lineage", vec![], free(("a\n", 6, 'x')), Err(Invalid)),
        ("accept: retry", vec![Accept(Serial)], Accept(Serial), Ok(Unchanged)),
        ("accept serial: lower", vec![Accept(Serial)], free(OLDER), Ok(Created(2))),
        ("accept serial: same", vec![Accept(Serial)], free(("a", 5, 'y')), Ok(Created(2))),
        ("accept serial: lineage", vec![Accept(Serial)], free(FOREIGN), Err(Stale)),
        ("accept lineage: any serial", vec![Accept(Lineage)], free(FOREIGN), Ok(Created(2))),
        ("accept lineage: serial", vec![Accept(Lineage)], free(OLDER), Err(Stale)),
        ("accept: used", vec![Accept(Lineage), free(FOREIGN)], free(NEXT), Err(Stale)),
        ("accept: unused", vec![Accept(Lineage), free(NEXT)], free(FOREIGN), Err(Stale)),
        ("accept: outlasts a no-op", vec![Accept(Serial), free(CURRENT)], free(OLDER), Ok(Created(2))),
        ("late duplicate", vec![lock("1"), held(NEXT), Accept(Serial), held(OLDER)], held(NEXT), Err(Stale)),
    ]);
}

#[test]
fn a_rollback_replaces_only_the_version_that_it_expects() {
    let (next, back) = (|| write(None, NEXT), |replaces| rollback(1, replaces, CURRENT));
    check(vec![
        ("expected", vec![next()], back(Some(2)), Ok(Created(3))),
        ("retry", vec![next(), back(Some(2))], back(Some(2)), Ok(Unchanged)),
        ("overtaken", vec![next()], back(Some(1)), Err(Stale)),
        ("locked", vec![next(), lock("1")], back(Some(2)), Err(Busy)),
        ("other lineage", vec![Accept(Lineage), write(None, FOREIGN)], back(Some(2)), Ok(Created(3))),
        ("deleted", vec![DeleteState], back(None), Ok(Created(2))),
        ("deleted meanwhile", vec![DeleteState], back(Some(1)), Err(Stale)),
    ]);
}

#[test]
fn another_user_can_break_a_lock_but_cannot_share_it() {
    let mut cluster = with_state(WorkspaceChanges::default());
    cluster.run(&[lock("1")]);
    assert_eq!(cluster.prod().lock.holder().unwrap().info, r#"{ "ID": "1" }"#);
    assert_eq!(cluster.tofu("bob", lock("1")), Err(Busy));
    assert_eq!(cluster.tofu("bob", write(Some("1"), NEXT)), Err(Stale));
    cluster.pass_ms(365 * 86_400_000);
    assert_eq!(cluster.tofu("bob", lock("2")), Err(Busy));
    assert_eq!(cluster.tofu("bob", unlock("1")), Ok(Done));
    assert_eq!(cluster.tofu("ann", write(Some("1"), NEXT)), Err(Stale));
}

#[test]
fn a_lock_is_taken_over_only_after_its_lease() {
    let mut cluster = with_state(WorkspaceChanges { lock_lease_ms: Some(60_000), ..WorkspaceChanges::default() });
    for renewal in [lock("1"), lock("1"), write(Some("1"), NEXT), write(Some("1"), NEXT)] {
        cluster.run(&[renewal]);
        cluster.pass_ms(59_999);
        assert_eq!(cluster.tofu("bob", lock("2")), Err(Busy));
    }
    // The end of the lease alone breaks nothing.
    cluster.pass_ms(1);
    assert_eq!(cluster.tofu("bob", write(None, ("a", 7, 'x'))), Err(Busy));
    cluster.run(&[write(Some("1"), ("a", 7, 'x'))]);
    cluster.pass_ms(60_000);
    assert_eq!(cluster.tofu("bob", lock("2")), Ok(Done));
    assert_eq!(cluster.tofu("ann", write(Some("1"), ("a", 8, 'x'))), Err(Stale));
    cluster.pass_ms(60_000);
    assert_eq!(cluster.tofu("ann", lock("1")), Err(Stale));
    assert_eq!(cluster.lock_id(), Some("2"));
}

#[test]
fn a_required_lock_refuses_clear_and_rollback() {
    let mut cluster = with_state(WorkspaceChanges::default());
    cluster.run(&[require_lock()]);
    assert_eq!(cluster.tofu("ann", DeleteState), Err(Busy));
    assert_eq!(cluster.tofu("ann", rollback(1, Some(1), NEXT)), Err(Busy));
}

fn clear_and_rollback(lock: &str) -> [TofuVerb; 2] {
    let intent = WriteIntent::Rollback { of: 1, replaces: None, lock: Some(lock.to_owned()) };
    [TofuVerb::DeleteLocked { lock: lock.to_owned() }, TofuVerb::Write(Box::new(state_write(intent, NEXT)))]
}

#[test]
fn only_the_holder_clears_and_rolls_back() {
    let mut cluster = with_state(WorkspaceChanges::default());
    cluster.run(&[require_lock(), lock("1")]);
    for (user, id) in [("ann", "2"), ("bob", "1")] {
        assert_eq!(clear_and_rollback(id).map(|verb| cluster.tofu(user, verb)), [Err(Stale), Err(Stale)]);
    }
    assert_eq!(clear_and_rollback("1").map(|verb| cluster.tofu("ann", verb)), [Ok(Done), Ok(Created(2))]);
    assert_eq!(cluster.lock_id(), Some("1"));
}

#[test]
fn rules_23_clear_and_roll_back_without_a_required_lock() {
    let mut cluster = prod_in(Cluster::under_rules(23), WorkspaceChanges::default());
    cluster.run(&[write(None, CURRENT), require_lock()]);
    assert_eq!(cluster.tofu("ann", rollback(1, Some(1), NEXT)), Ok(Created(2)));
    assert_eq!(cluster.tofu("ann", DeleteState), Ok(Done));
    assert_eq!(clear_and_rollback("1").map(|verb| super::tofu(verb).since()), [24, 24]);
}
