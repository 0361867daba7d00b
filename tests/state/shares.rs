//! The shares that a VM awaits, and the image of builders.

use crate::cluster::{Cluster, new_vm, user, verb};
use crate::services::{assert_refused, with, with_containers};
use blixard::engine::state::image::ImportRequest;
use blixard::engine::state::vm::shares::{SHARES_MAX, Shares};
use blixard::engine::state::{Command, Principal, Role, SettingsChanges, VmId, VmReport, VmVerb};
use blixard::text::Code;
use proptest::prelude::*;
use std::collections::BTreeSet;

fn started() -> Cluster {
    let mut cluster = with_containers();
    cluster.submit_ok(user("root"), new_vm(Some("web"), with("image=a")));
    cluster.submit_ok(user("root"), verb(1, VmVerb::Start));
    cluster
}

fn shares(cluster: &Cluster) -> Shares {
    cluster.state.vms.get(VmId(1)).unwrap().shares.clone()
}

fn sorted(paths: &[String]) -> Vec<String> {
    let mut paths = paths.to_vec();
    paths.sort();
    paths
}

fn awaits(path: &str) -> Command {
    verb(1, VmVerb::AwaitShare { path: path.into() })
}

proptest! {
    #[test]
    fn a_path_is_awaited_from_its_last_request_until_a_user_or_the_guest_gives_it_up(
        steps in prop::collection::vec((0..4, prop::sample::select(vec!["/a", "/b"])), 0..20),
    ) {
        let mut cluster = started();
        let (mut awaited, mut ended) = (BTreeSet::new(), BTreeSet::new());
        for (step, path) in steps {
            let path = path.to_owned();
            let forgotten = |by_itself| {
                let report = VmReport::ShareForgotten { path: path.clone(), by_itself };
                Command::VmReport { vm: VmId(1), generation: 1, report }
            };
            match step {
                0 => cluster.submit_ok(user("root"), awaits(&format!("/{path}/"))),
                1 => cluster.submit_ok(user("root"), verb(1, VmVerb::ForgetShare { path: path.clone() })),
                _ => cluster.submit_ok(Principal::Agent, forgotten(step == 2)),
            };
            let _ = match step {
                0 => awaited.insert(path.clone()) | ended.remove(&path),
                1 => awaited.remove(&path) | ended.insert(path),
                2 => awaited.remove(&path),
                _ => ended.remove(&path),
            };
            let found = shares(&cluster);
            prop_assert_eq!(sorted(found.awaited()), Vec::from_iter(awaited.clone()));
            prop_assert_eq!(sorted(found.ended()), Vec::from_iter(ended.clone()));
        }
    }
}

#[test]
fn the_paths_and_their_number_are_limited() {
    let mut cluster = started();
    for path in ["app", "/", "/a/../b", "/a\nb", &"/a".repeat(200)] {
        assert_refused(&mut cluster, awaits(path), "invalid path");
    }
    for number in 0..SHARES_MAX {
        cluster.submit_ok(user("root"), awaits(&format!("/{number}")));
    }
    assert_refused(&mut cluster, awaits("/more"), "limit");
    for number in 0..2 * SHARES_MAX {
        cluster.submit_ok(user("root"), verb(1, VmVerb::ForgetShare { path: format!("/{number}") }));
    }
    assert_eq!((shares(&cluster).awaited().len(), shares(&cluster).ended().len()), (0, SHARES_MAX));
}

#[test]
fn only_admins_decide_what_builders_run() {
    let mut cluster = with_containers();
    let name = |image: &str| Command::SettingsSet {
        changes: SettingsChanges { builder_image: Some(image.into()), ..Default::default() },
    };
    let set_role = |role| Command::UserSet { name: "ann".into(), role, uid: None };
    let import = || Command::ImageImport { name: "a".into(), request: ImportRequest::default() };
    cluster.submit_ok(user("root"), set_role(Role::Operator));
    assert_refused(&mut cluster, name("missing"), "import it first");
    assert_eq!(cluster.submit_err(user("ann"), name("a")).0, Code::Denied);
    cluster.submit_ok(user("root"), name("a"));
    cluster.submit_ok(user("root"), Command::ImageForget { name: "a".into() });
    assert_eq!(cluster.submit_err(user("ann"), import()).0, Code::Denied);
    cluster.submit_ok(user("root"), name(""));
    cluster.submit_ok(user("ann"), import());
}
