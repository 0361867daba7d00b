//! Permissions. The mode bits and `apply` must both agree with the table below.

use crate::cluster::{Cluster, image, new_vm, node_up, spec, user, verb};
use crate::jobs::job_spec;
use blixard::engine::state::{
    AccessTarget, Command, ENTRY_FORMAT, InputMode, Isolation, JobId, JobSpec, NodeRole, Permission, Principal, Reply,
    Role, VmId, VmReport, VmVerb,
};
use blixard::text::Code;

const USERS: [&str; 6] = ["root", "ann", "bob", "eve", "mallory", "none"];

fn user_set(name: &str, role: Role, uid: Option<u32>) -> Command {
    Command::UserSet { name: name.to_owned(), role, uid }
}

fn delete(name: &str) -> Command {
    Command::UserDelete { name: name.to_owned() }
}

fn revoke(name: &str, serial: &str) -> Command {
    Command::CertificateRevoke { name: name.to_owned(), serial: serial.to_owned() }
}

fn confine(name: &str, role: Role, uid: u32, within: &[u64]) -> Command {
    let within = within.iter().map(|id| VmId(*id)).collect();
    Command::UserSetWithin { name: name.to_owned(), role, uid: Some(uid), within }
}

#[test]
fn each_role_has_exactly_its_permissions() {
    // VM 1 belongs to ann. The columns are `USERS`.
    let table: [(Command, Permission, AccessTarget, [bool; 6]); 10] = [
        (new_vm(None, spec()), Permission::Create, AccessTarget::Cluster, [true, true, true, false, false, false]),
        (
            verb(1, VmVerb::Start),
            Permission::Control,
            AccessTarget::Vm(VmId(1)),
            [true, true, false, false, false, false],
        ),
        (
            verb(1, VmVerb::Delete),
            Permission::Control,
            AccessTarget::Vm(VmId(1)),
            [true, true, false, false, false, false],
        ),
        (image("other"), Permission::Administer, AccessTarget::Cluster, [true, false, false, false, false, false]),
        (
            Command::ImageForget { name: "spare".into() },
            Permission::Administer,
            AccessTarget::Cluster,
            [true, false, false, false, false, false],
        ),
        (
            Command::PoolNew {
                name: "lab".into(),
                network: "10.9.0.0/24".parse().unwrap(),
                gateway: None,
                reserved: vec![],
                settings: Default::default(),
            },
            Permission::Administer,
            AccessTarget::Cluster,
            [true, false, false, false, false, false],
        ),
        (
            Command::PoolDelete { name: "default".into() },
            Permission::Administer,
            AccessTarget::Cluster,
            [true, false, false, false, false, false],
        ),
        (
            user_set("new", Role::Admin, None),
            Permission::Administer,
            AccessTarget::Cluster,
            [true, false, false, false, false, false],
        ),
        (delete("eve"), Permission::Administer, AccessTarget::Cluster, [true, false, false, false, false, false]),
        (revoke("eve", "aa"), Permission::Administer, AccessTarget::Cluster, [true, false, false, false, false, false]),
    ];
    for (command, permission, about, allowed) in table {
        for (name, allowed) in USERS.into_iter().zip(allowed) {
            let mut cluster = Cluster::new();
            cluster.submit_ok(Principal::Agent, image("spare"));
            cluster.submit_ok(user("ann"), new_vm(None, spec()));
            assert_eq!(cluster.state.may(name, about, permission), allowed, "{name}: {permission:?}");
            assert!(cluster.state.may(name, about, Permission::Read));
            let outcome = cluster.submit(user(name), command.clone());
            let denied =
                outcome.is_err_and(|refusal| refusal.code == Code::Denied && refusal.message.contains("permission"));
            assert_eq!(denied, !allowed, "{name}: {command}");
        }
    }
}

#[test]
fn only_agents_report_and_agents_cannot_act_as_users() {
    let mut cluster = Cluster::new();
    let vm = cluster.running_vm(spec());
    let report = Command::VmReport { vm: VmId(vm), generation: 1, report: VmReport::Ended };
    for command in [report, node_up("boot-9"), Command::NodeDown] {
        assert_eq!(cluster.submit_err(user("root"), command).0, Code::Denied);
    }
    for command in [
        new_vm(None, spec()),
        verb(vm, VmVerb::Kill),
        Command::PoolDelete { name: "default".into() },
        user_set("x", Role::Admin, None),
    ] {
        assert_eq!(cluster.submit_err(Principal::Agent, command).0, Code::Denied);
    }
    // The agent reports whether the node has an image. The image stays registered while a VM uses it.
    cluster.verb(vm, VmVerb::Kill).unwrap();
    cluster.report(vm, VmReport::Ended).unwrap();
    cluster.submit_ok(Principal::Agent, Command::ImageForget { name: "tiny".into() });
    assert_eq!(cluster.submit(Principal::Agent, Command::ImageForget { name: "tiny".into() }), Ok(Reply::Unchanged));
    let refusal = cluster.verb(vm, VmVerb::Start).unwrap_err();
    assert_eq!(refusal.message, "no capacity: alpha does not have the image tiny");
    cluster.submit_ok(Principal::Agent, image("tiny"));
    cluster.verb(vm, VmVerb::Start).unwrap();
}

#[test]
fn user_changes_always_leave_an_admin() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.submit_err(user("root"), user_set("root", Role::Viewer, Some(0))).0, Code::Busy);
    assert_eq!(
        cluster.submit_err(user("root"), user_set("zoe", Role::Viewer, Some(1))).0,
        Code::Exists,
        "the uid is ann's"
    );
    assert_eq!(cluster.submit_err(user("root"), user_set("none", Role::Admin, None)).0, Code::Invalid);
    assert_eq!(
        cluster.submit_err(user("root"), user_set("root", Role::Admin, None)).0,
        Code::Busy,
        "the last admin needs a uid"
    );
    cluster.submit_ok(user("root"), user_set("afar", Role::Admin, None));
    assert_eq!(cluster.submit_err(user("root"), delete("root")).0, Code::Busy, "the other admin has no uid");
    cluster.submit_ok(user("root"), user_set("ann", Role::Admin, Some(1)));
    cluster.submit_ok(user("ann"), user_set("root", Role::Viewer, None));
    assert_eq!(cluster.state.users.with_uid(0), None);
    // An owner who is no longer an operator cannot change the VM.
    cluster.submit_ok(user("bob"), new_vm(None, spec()));
    cluster.submit_ok(user("ann"), user_set("bob", Role::Viewer, Some(2)));
    assert_eq!(cluster.submit_err(user("bob"), verb(1, VmVerb::Start)).0, Code::Denied);
}

#[test]
fn confined_user_cannot_act_outside_the_confinement() {
    let mut cluster = Cluster::new();
    for _ in 0..2 {
        cluster.submit_ok(user("ann"), new_vm(None, spec()));
    }
    cluster.submit_ok(user("root"), confine("ann", Role::Operator, 1, &[2, 2]));
    assert_eq!(cluster.state.users.confined_vms("ann"), Some(&[VmId(2)][..]), "sorted and deduplicated");
    for (about, allowed) in
        [(AccessTarget::Vm(VmId(1)), false), (AccessTarget::Vm(VmId(2)), true), (AccessTarget::Cluster, false)]
    {
        for permission in [Permission::Read, Permission::Control] {
            let of_cluster = about == AccessTarget::Cluster && permission == Permission::Control;
            assert_eq!(cluster.state.may("ann", about, permission), allowed && !of_cluster, "{about:?} {permission:?}");
        }
    }
    assert!(!cluster.state.may("ann", AccessTarget::Cluster, Permission::Create));
    assert_eq!(cluster.submit_err(user("ann"), verb(1, VmVerb::Start)).0, Code::Denied);
    assert_eq!(cluster.submit_err(user("ann"), new_vm(None, spec())).0, Code::Denied);
    cluster.submit_ok(user("ann"), verb(2, VmVerb::Start));
    // Changing the role or uid keeps the confinement. Only within= changes it.
    cluster.submit_ok(user("root"), user_set("ann", Role::Viewer, Some(9)));
    assert!(cluster.state.users.confined_vms("ann").is_some());
    assert_eq!(cluster.submit_err(user("root"), user_set("ann", Role::Admin, Some(9))).0, Code::Invalid);
    assert_eq!(cluster.submit_err(user("root"), confine("ann", Role::Admin, 9, &[1])).0, Code::Invalid);
    assert_eq!(cluster.submit_err(user("root"), confine("ann", Role::Viewer, 9, &[7])).0, Code::NotFound);
    cluster.submit_ok(user("root"), confine("ann", Role::Admin, 9, &[]));
    assert!(cluster.state.may("ann", AccessTarget::Cluster, Permission::Administer));
}

#[test]
fn last_admin_stays_and_recreated_user_loses_old_certs() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.submit_err(user("root"), delete("root")).0, Code::Busy);
    assert_eq!(cluster.submit_err(user("root"), delete("nobody-such")).0, Code::NotFound);
    let admits =
        |cluster: &Cluster, serial: &str, issued_ms| cluster.state.users.check_certificate("ann", serial, issued_ms);
    let (first_ms, second_ms) = (cluster.now_ms, cluster.now_ms + 10_000);
    assert!(admits(&cluster, "aa", first_ms).is_ok());
    cluster.submit_ok(user("root"), revoke("ann", "aa"));
    assert!(admits(&cluster, "aa", first_ms).unwrap_err().message.contains("is revoked"));
    assert!(admits(&cluster, "bb", first_ms).is_ok(), "her other certificate is still valid");
    cluster.now_ms += 5_000;
    cluster.submit_ok(user("root"), delete("ann"));
    assert_eq!(cluster.state.users.with_uid(1), None);
    assert!(admits(&cluster, "bb", first_ms).unwrap_err().message.contains("there is no user 'ann'"));
    cluster.submit_ok(user("root"), user_set("ann", Role::Viewer, Some(1)));
    for serial in ["aa", "bb"] {
        assert!(admits(&cluster, serial, first_ms).unwrap_err().message.contains("an earlier user 'ann'"));
    }
    assert!(admits(&cluster, "cc", second_ms).is_ok(), "a certificate of the new user is valid");
}

#[test]
fn revocations_are_bounded_and_validated() {
    use blixard::engine::state::user::access::REVOKED_MAX;
    let mut cluster = Cluster::new();
    for invalid in ["", "xyz", "AA", "a b", &"a".repeat(41)] {
        assert_eq!(cluster.submit_err(user("root"), revoke("ann", invalid)).0, Code::Invalid, "{invalid}");
    }
    for n in 0..REVOKED_MAX {
        cluster.submit_ok(user("root"), revoke("ann", &format!("{n:x}")));
    }
    assert_eq!(cluster.submit(user("root"), revoke("ann", "0")), Ok(Reply::Unchanged));
    assert_eq!(cluster.submit_err(user("root"), revoke("ann", "ffffff")).0, Code::NoSpace);
}

/// An admin's invitation, and the input of their job in another user's VM, stop working when they lose the role.
#[test]
fn admin_privileges_in_use_end_with_the_role() {
    let mut cluster = Cluster::new();
    let adapters = vec!["shared".to_owned()];
    cluster.submit_ok(Principal::Agent, Command::NodeAdapters { adapters, broken: Vec::new() });
    cluster.submit_ok(user("root"), new_vm(None, spec()));
    cluster.submit_ok(user("root"), user_set("ann", Role::Admin, Some(1)));
    let secret_sha256 = [7; 32];
    let expires_ms = cluster.now_ms + 60_000;
    cluster.submit_ok(user("ann"), Command::InviteNew { secret_sha256, role: NodeRole::Learner, expires_ms });
    let guest_job = JobSpec { isolation: Isolation::Shared, vm: Some(VmId(1)), input: InputMode::Open, ..job_spec() };
    let Reply::Created(job) =
        cluster.submit_ok(user("ann"), Command::JobNew { request: Box::new(guest_job.into()), key: None })
    else {
        panic!()
    };
    cluster.submit_ok(user("root"), user_set("ann", Role::Operator, Some(1)));
    let joins = || Command::NodeJoin {
        secret_sha256,
        name: "beta".to_owned(),
        address: "beta!5640".to_owned(),
        entry_format: ENTRY_FORMAT,
        release: "0.1.0".to_owned(),
    };
    let write_input = || Command::JobInput { job: JobId(job), bytes: b"id".to_vec(), end: false };
    assert_eq!(cluster.submit_err(Principal::Agent, joins()).0, Code::Denied);
    assert_eq!(cluster.submit_err(user("ann"), write_input()).0, Code::Denied);
    cluster.submit_ok(user("root"), user_set("ann", Role::Admin, Some(1)));
    cluster.submit_ok(user("ann"), write_input());
    cluster.submit_ok(Principal::Agent, joins());
}
