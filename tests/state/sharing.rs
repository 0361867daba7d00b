//! `users=` on VMs, pools and images, and `set owner=`.

use crate::cluster::{Cluster, new_vm, spec, user, verb};
use blixard::engine::state::{
    Command, Declaration, QuotaChanges, QuotaResource, SnapshotOrigin, SpecChanges, VmId, VmSpec, VmVerb,
};
use blixard::ipam::PoolSettings;
use blixard::text::Code;

fn names(list: &str) -> Vec<String> {
    list.split_whitespace().map(str::to_owned).collect()
}

fn set(changes: SpecChanges) -> VmVerb {
    VmVerb::Set { name: None, changes }
}

/// VM 1, `web`, belongs to ann.
fn shared_with(users: &str) -> Cluster {
    let mut cluster = Cluster::new();
    let spec = VmSpec { users: names(users), disk_bytes: Some(1 << 20), ..spec() };
    cluster.submit_ok(user("ann"), new_vm(Some("web"), spec));
    cluster
}

fn is_denied(cluster: &mut Cluster, by: &str, command: Command) -> bool {
    cluster.submit(user(by), command).is_err_and(|refusal| refusal.code == Code::Denied)
}

fn change_bob(within: Option<Vec<VmId>>, quota: QuotaChanges) -> Command {
    Command::UserChange { name: "bob".to_owned(), role: None, uid: None, within, quota }
}

#[test]
fn the_users_of_a_vm_run_it_but_cannot_change_it() {
    let name = || "web".to_owned();
    let snapshot = VmVerb::Snapshot { name: None, origin: SnapshotOrigin::User, note: None };
    let (awaits, forgets) = (VmVerb::AwaitShare { path: "/a".into() }, VmVerb::ForgetShare { path: "/a".into() });
    let shared =
        [VmVerb::Start, VmVerb::Stop { grace_ms: None }, VmVerb::Kill, VmVerb::Pause, snapshot, awaits, forgets];
    let private = [
        set(SpecChanges { users: Some(Vec::new()), ..SpecChanges::default() }),
        VmVerb::Address { pool: None, ip: None },
        VmVerb::Revert { name: name(), with_image: false },
        VmVerb::RemoveSnapshot { name: name() },
        VmVerb::Clone { snapshot: name(), name: None, with_image: false },
        VmVerb::CloneCurrent { name: None },
        VmVerb::Update { image: None, rollback: false, options: Default::default() },
        VmVerb::Rollback,
        VmVerb::UndoRecovery { kept: None },
        VmVerb::BlankDisk,
        VmVerb::PlaceDisk,
        VmVerb::Delete,
    ];
    // An operator and a viewer.
    for by in ["bob", "eve"] {
        for action in shared.iter().chain(&private) {
            let command = || verb(1, action.clone());
            assert_eq!(is_denied(&mut shared_with(by), by, command()), private.contains(action), "{by}: {action}");
            assert!(is_denied(&mut shared_with(""), by, command()), "{by}: {action}");
        }
        let declaration = Declaration::Vm { name: name(), owner: None, spec: spec().into() };
        assert!(is_denied(&mut shared_with(by), by, Command::Declare(declaration)));
    }
}

#[test]
fn sharing_does_not_widen_a_confinement() {
    let mut cluster = shared_with("bob");
    let other = cluster.create_vm(spec());
    for within in [other, 1] {
        cluster.submit_ok(user("root"), change_bob(Some(vec![VmId(within)]), QuotaChanges::default()));
        assert_eq!(is_denied(&mut cluster, "bob", verb(1, VmVerb::Start)), within == other);
    }
}

#[test]
fn a_deleted_user_leaves_every_vm() {
    let mut cluster = shared_with("bob eve");
    cluster.submit_ok(user("root"), Command::UserDelete { name: "bob".to_owned() });
    assert_eq!(cluster.expect_vm(1).spec.users, ["eve"]);
    let again = set(SpecChanges { users: Some(names("bob")), ..SpecChanges::default() });
    assert_eq!(cluster.submit_err(user("ann"), verb(1, again)).0, Code::NotFound);
}

#[test]
fn pools_and_images_admit_only_their_users_also_after_the_last_is_deleted() {
    let changes = PoolSettings { users: Some(names("bob")), ..PoolSettings::default() };
    for restriction in [
        Command::PoolSet { name: "default".to_owned(), changes },
        Command::ImageSetUsers { name: spec().image, users: names("bob") },
    ] {
        let mut cluster = shared_with("");
        assert!(is_denied(&mut cluster, "bob", restriction.clone()));
        cluster.submit_ok(user("root"), restriction);
        for by in ["ann", "bob", "root"] {
            assert_eq!(is_denied(&mut cluster, by, new_vm(None, spec())), by == "ann", "{by}");
        }
        // What ann has already keeps working.
        cluster.submit_ok(user("ann"), verb(1, set(SpecChanges { cpus: Some(2), ..SpecChanges::default() })));
        cluster.submit_ok(user("root"), Command::UserDelete { name: "bob".to_owned() });
        assert!(is_denied(&mut cluster, "ann", new_vm(None, spec())));
    }
}

#[test]
fn an_admin_gives_a_vm_away_within_the_new_owners_quota() {
    let mut cluster = shared_with("");
    let give = || verb(1, set(SpecChanges { owner: Some("bob".to_owned()), ..SpecChanges::default() }));
    let limit = |vms| change_bob(None, QuotaChanges([(QuotaResource::Vms, Some(vms))].into()));
    assert!(is_denied(&mut cluster, "ann", give()));
    cluster.submit_ok(user("root"), limit(0));
    assert_eq!(cluster.submit_err(user("root"), give()).0, Code::OverQuota);
    cluster.submit_ok(user("root"), limit(1));
    cluster.submit_ok(user("root"), give());
    assert_eq!(cluster.submit_err(user("bob"), new_vm(None, spec())).0, Code::OverQuota);
    assert!(is_denied(&mut cluster, "ann", verb(1, VmVerb::Start)));
    cluster.submit_ok(user("bob"), verb(1, VmVerb::Delete));
}
