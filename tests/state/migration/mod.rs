//! Live migration and shared storage. In these tests alpha is cordoned, so that every node with VMs can be lost.

mod drains;
mod lifecycle;
mod model;
mod shared_storage;

use crate::cluster::{Cluster, node_verb, spec, user};
use crate::reschedule::{join, node_report, placed_at, submit_from, three_nodes};
use blixard::engine::state::{
    Command, MigrationReport, NodeId, NodeVerb, Outcome, Platform, SnapshotOrigin, SpecChanges, VirtualHardware, VmId,
    VmReport, VmSpec, VmVerb,
};
use blixard::text::Code;

pub const BETA: u64 = 2;
pub const GAMMA: u64 = 3;
pub const DELTA: u64 = 4;
pub const RECEIVED: MigrationReport = MigrationReport::Received { pid: 77 };
pub const SNAPSHOT: VmVerb = VmVerb::Snapshot { name: None, origin: SnapshotOrigin::User, note: None };

pub fn platform() -> Platform {
    let (machine_types, cpu_models) = (vec!["q35-7".to_owned()], vec!["Nehalem".to_owned()]);
    Platform { accelerator: "kvm".to_owned(), machine_types, cpu_models, ..Platform::default() }
}

pub fn hardware() -> VmReport {
    let [accelerator, machine_type, cpu_model] = ["kvm", "q35-7", "Nehalem"].map(str::to_owned);
    VmReport::Hardware(
        VirtualHardware { accelerator, machine_type, cpu_model, cpu_features: Default::default() }.into(),
    )
}

pub fn set_platform(cluster: &mut Cluster, node: u64, platform: Platform) {
    submit_from(cluster, node, Command::NodePlatform(platform)).unwrap();
}

pub fn four_nodes() -> Cluster {
    add_delta(three_nodes())
}

/// Like [`four_nodes`], under the last rules whose calls store all their warnings.
pub fn four_nodes_storing_warnings() -> Cluster {
    let rules = blixard::engine::state::rules::RULES_SWEEPS;
    add_delta(crate::reschedule::add_beta_and_gamma(Cluster::under_rules(rules)))
}

fn add_delta(mut cluster: Cluster) -> Cluster {
    join(&mut cluster, "delta");
    tell_node(&mut cluster, 1, NodeVerb::Cordon);
    for node in BETA..=DELTA {
        set_platform(&mut cluster, node, platform());
    }
    cluster
}

/// Gives beta and gamma a shared directory.
pub fn share_storage(cluster: &mut Cluster) {
    for node in [BETA, GAMMA] {
        set_platform(cluster, node, Platform { shared_storage: Some("nfs".into()), ..platform() });
    }
}

pub fn tell_node(cluster: &mut Cluster, node: u64, verb: NodeVerb) {
    cluster.submit_ok(user("root"), node_verb(node, verb));
}

pub fn with_disk() -> VmSpec {
    VmSpec { disk_bytes: Some(1 << 20), ..spec() }
}

pub fn run_on_beta(cluster: &mut Cluster, spec: VmSpec) -> u64 {
    let vm = placed_at(cluster, "beta", spec);
    node_report(cluster, vm, hardware()).unwrap();
    vm
}

pub fn migrate(node: &str) -> VmVerb {
    VmVerb::Migrate { node: Some(node.to_owned()).filter(|node| !node.is_empty()), bandwidth: None }
}

pub fn set(changes: SpecChanges) -> VmVerb {
    VmVerb::Set { name: None, changes }
}

pub fn failure() -> MigrationReport {
    MigrationReport::Failed { reason: "the link broke".to_owned() }
}

pub fn report_from(cluster: &mut Cluster, node: u64, vm: u64, id: u64, report: MigrationReport) -> Outcome {
    let (generation, report) = (cluster.expect_vm(vm).power.generation(), VmReport::Migration { id, report });
    submit_from(cluster, node, Command::VmReport { vm: VmId(vm), generation, report })
}

/// Submits a report from the target of the VM's migration.
pub fn target_reports(cluster: &mut Cluster, vm: u64, report: MigrationReport) {
    let migration = cluster.expect_vm(vm).operations.migration().unwrap();
    report_from(cluster, migration.target.0, vm, migration.id, report).unwrap();
}

/// The memory and the disk space that are allocated on a node.
pub fn allocated(cluster: &Cluster, node: u64) -> (u64, u64) {
    let allocated = cluster.state.scheduler.allocated(NodeId(node));
    (allocated.memory_bytes, allocated.disk_bytes)
}

#[track_caller]
pub fn assert_refused(cluster: &mut Cluster, vm: u64, verb: VmVerb, code: Code, hint: &str) {
    let refusal = cluster.verb(vm, verb).unwrap_err();
    assert!(refusal.code == code && refusal.message.contains(hint), "{refusal:?}");
}
