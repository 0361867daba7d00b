//! Workspaces as objects: creation, access, users, and what events and the audit trail reveal.

use super::{append, lock, prod, rollback, tofu, unlock, with_users, write};
use crate::cluster::{Cluster, spec, user};
use blixard::engine::state::hook::HookChanges;
use blixard::engine::state::hook::pattern::{self, EventType};
use blixard::engine::state::tofu::{AcceptedChange, WorkspaceAccess, WorkspaceChanges};
use blixard::engine::state::{Command, Principal, Role, Subject, TofuVerb, VmId};
use blixard::text::Code;

fn create(name: &str, changes: WorkspaceChanges) -> Command {
    Command::Tofu { name: name.to_owned(), verb: TofuVerb::Create(changes) }
}

fn add_user(cluster: &mut Cluster, name: &str, role: Role) {
    cluster.submit_ok(user("root"), Command::UserNew { name: name.to_owned(), role, uid: None });
}

#[test]
fn creation_is_checked_and_limited() {
    let (mut cluster, plain) = (prod(WorkspaceChanges::default()), WorkspaceChanges::default);
    for (by, command, code) in [
        ("eve", create("test", plain()), Code::Denied),
        ("bob", create("prod", plain()), Code::Exists),
        ("bob", create("new", plain()), Code::Invalid),
        ("bob", create("test", with_users(&["nobody"])), Code::Invalid),
        ("bob", create("test", WorkspaceChanges { keep_versions: Some(0), ..plain() }), Code::Invalid),
        ("bob", Command::Tofu { name: "test".to_owned(), verb: lock("1") }, Code::NotFound),
    ] {
        assert_eq!(cluster.submit_err(user(by), command).0, code);
    }
    cluster.submit_all(user("ann"), (1..256).map(|n| create(&format!("w{n}"), plain())).collect()).unwrap();
    assert_eq!(cluster.submit_err(user("ann"), create("test", plain())).0, Code::NoSpace);
    cluster.submit_ok(user("bob"), create("test", plain()));
    cluster.run(&[TofuVerb::Remove, TofuVerb::Create(plain())]);
    assert_eq!(cluster.prod().id.0, 258);
}

#[test]
fn a_workspace_is_for_its_owner_its_users_and_admins() {
    let mut cluster = prod(WorkspaceChanges::default());
    add_user(&mut cluster, "outsider", Role::Operator);
    let (name, within) = ("confined".to_owned(), vec![VmId(cluster.create_vm(spec()))]);
    cluster.submit_ok(user("root"), Command::UserSetWithin { name, role: Role::Operator, uid: None, within });
    cluster.run(&[TofuVerb::Set(with_users(&["bob", "eve", "confined"]))]);
    let content = ("a", 1, 'x');
    let writes = [
        lock("1"),
        unlock("1"),
        TofuVerb::ForceUnlock,
        TofuVerb::Accept(AcceptedChange::Serial),
        append(1, 0, ""),
        TofuVerb::Abort { upload: 1 },
        write(None, content),
        rollback(1, None, content),
        TofuVerb::DeleteState,
    ];
    let management = [TofuVerb::Set(with_users(&[])), TofuVerb::Remove];
    for (by, reads, may_write, manages) in [
        ("root", true, true, true),
        ("ann", true, true, true),
        ("bob", true, true, false),
        ("eve", true, false, false),
        ("outsider", false, false, false),
        ("confined", false, false, false),
        ("none", false, false, false),
    ] {
        assert_eq!(cluster.state.may_use_workspace(by, cluster.prod(), WorkspaceAccess::Read), reads, "{by}");
        for (verbs, is_allowed) in [(&writes[..], may_write), (&management[..], manages)] {
            for verb in verbs {
                let code = cluster.clone().tofu(by, verb.clone()).err();
                assert_eq!(code, (!is_allowed).then_some(Code::Denied), "{by}: {verb}");
            }
        }
    }
}

#[test]
fn a_deleted_users_states_pass_to_an_admin_and_not_to_a_namesake() {
    let mut cluster = prod(WorkspaceChanges::default());
    cluster.run(&[write(None, ("a", 1, 'x'))]);
    add_user(&mut cluster, "second", Role::Admin);
    for name in ["ann", "bob"] {
        cluster.submit_ok(user("second"), Command::UserDelete { name: name.to_owned() });
        add_user(&mut cluster, name, Role::Operator);
        assert_eq!(cluster.tofu(name, lock("1")), Err(Code::Denied));
    }
    assert_eq!(&*cluster.prod().owner, "second");
    cluster.submit_ok(user("second"), Command::UserDelete { name: "second".to_owned() });
    assert_eq!(&*cluster.prod().owner, "root");
    assert_eq!(cluster.stored_states(), ["a/1/x"]);
}

#[test]
fn events_and_the_audit_trail_name_the_serial_lineage_lock_and_user() {
    let mut cluster = prod(WorkspaceChanges::default());
    let (url, events) = (Some("http://example.com/".to_owned()), Some(pattern::parse("tofu.lock-broken").unwrap()));
    let changes = HookChanges { url, events, ..HookChanges::default() };
    cluster.submit_ok(user("ann"), Command::HookNew { name: None, changes, key: None });
    let first = write(Some("1"), ("a", 1, 'x'));
    assert_eq!(tofu(first.clone()).to_string(), "tofu/prod state write lock=1 serial=1 lineage=a");
    cluster.run(&[lock("1"), lock("1"), first.clone(), first, unlock("1"), lock("two words")]);
    cluster.tofu("bob", TofuVerb::ForceUnlock).unwrap();
    cluster.run(&[TofuVerb::Accept(AcceptedChange::Serial), TofuVerb::DeleteState, rollback(1, None, ("a", 2, 'x'))]);
    assert_eq!(cluster.tofu("root", TofuVerb::Damaged { version: 2 }), Err(Code::Denied));
    cluster.submit_ok(Principal::Agent, tofu(TofuVerb::Damaged { version: 2 }));
    cluster.run(&[TofuVerb::Remove]);
    let events = || cluster.events.iter().filter(|event| event.subject == Subject::Workspace("prod".into()));
    let expected = [
        "created",
        "locked lock=1 user=ann",
        "written version=1 serial=1 lineage=a lock=1 user=ann",
        "unlocked lock=1 user=ann",
        "locked lock='two words' user=ann",
        "lock-broken lock='two words' holder=ann user=bob",
        "accepting change=serial user=ann",
        "state-deleted user=ann",
        "rolled-back version=2 serial=2 lineage=a of=1 user=ann",
        "damaged version=2 node=alpha",
        "removed",
    ];
    assert_eq!(events().map(|event| event.kind.to_string()).collect::<Vec<_>>(), expected);
    assert!(events().all(|event| pattern::parse(&EventType::of(event).to_string()).is_ok()));
    assert_eq!(cluster.state.hooks.backlog(), 1);
}
