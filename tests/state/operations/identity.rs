//! Which operations change a VM's generation ID and its UUID, and what saved memory keeps of qemu-guest-agent.

use super::volumes::{fork, next_report, run};
use super::*;

/// VM 1 runs a kernel image of its owner's own.
fn running_foreign(uuid: Option<&str>) -> Cluster {
    let mut cluster = four_nodes();
    submit_from(&mut cluster, BETA, crate::cluster::image("own")).unwrap();
    run_on_beta(&mut cluster, VmSpec { image: "own".into(), uuid: uuid.map(Into::into), ..with_disk() });
    cluster
}

fn generation_id(cluster: &Cluster, vm: u64) -> String {
    blixard::engine::state::vm::generation_id(cluster.expect_vm(vm), &cluster.state).unwrap()
}

fn warm_snapshot() -> VmVerb {
    VmVerb::SnapshotMemory { name: Some("warm".to_owned()), note: None }
}

#[test]
fn the_generation_id_changes_only_when_the_guest_goes_back_in_time() {
    let mut cluster = running_foreign(None);
    let mut seen = vec![generation_id(&cluster, 1)];
    for verb in [VmVerb::Restart, VmVerb::Suspend, VmVerb::Start, warm_snapshot(), VmVerb::Kill, VmVerb::Start] {
        assert!(run(&mut cluster, 1, verb.clone()));
        assert_eq!(generation_id(&cluster, 1), seen[0], "{verb:?}");
    }
    for _ in 0..2 {
        assert!(run(&mut cluster, 1, VmVerb::Revert { name: "warm".to_owned(), with_image: false }));
        seen.push(generation_id(&cluster, 1));
    }
    kill(&mut cluster, 1);
    restore_disk(&mut cluster, "root", true).unwrap();
    report_write(&mut cluster, 1, DiskWriteStatus::Writing);
    report_write(&mut cluster, 1, DiskWriteStatus::Done);
    seen.push(generation_id(&cluster, 1));
    assert_eq!(std::collections::BTreeSet::from_iter(&seen).len(), 4);
}

#[test]
fn a_fork_and_a_clone_get_their_own_uuid_and_generation_id() {
    let mut cluster = running_foreign(Some("1b4e28ba-2fa1-41d2-883f-0016d3cca427"));
    assert!(run(&mut cluster, 1, VmVerb::Start) && run(&mut cluster, 1, warm_snapshot()));
    assert!(run(&mut cluster, 1, fork(false)));
    assert!(run(&mut cluster, 1, VmVerb::Clone { snapshot: "warm".to_owned(), name: None, with_image: false }));
    for copy in [2, 3] {
        assert_eq!(cluster.expect_vm(copy).spec.uuid, None);
        assert_ne!(generation_id(&cluster, copy), generation_id(&cluster, 1));
    }
}

#[test]
fn a_guest_with_qemu_ga_is_ready_as_soon_as_it_resumes() {
    let mut cluster = running_foreign(None);
    node_report(&mut cluster, 1, VmReport::GuestReset).unwrap();
    node_report(&mut cluster, 1, VmReport::QemuGaReady).unwrap();
    for verb in [VmVerb::Suspend, VmVerb::Start] {
        cluster.verb(1, verb).unwrap();
        while let Some(report) = next_report(cluster.expect_vm(1)).filter(|report| *report != VmReport::GuestReady) {
            node_report(&mut cluster, 1, report).unwrap();
        }
    }
    let vm = cluster.expect_vm(1);
    assert!(vm.power.generation() == 2 && vm.power.run().has_qemu_ga && vm.is_ready());
}
