//! Operations and volumes. The VMs run on beta; see `migration` for the cluster.

mod backups;
mod calls;
mod exposure;
mod failover;
mod families;
mod hostdevs;
mod identity;
mod missing;
pub mod recovery;
mod restore_policy;
mod rollbacks;
mod rounds;
mod safety_snapshots;
mod sleep;
mod table;
mod undo_recovery;
mod updates;
mod uploads;
mod volumes;

use crate::cluster::{Cluster, user};
use crate::migration::*;
use crate::reschedule::{expire_lease, node_of, node_report, submit_from};
use blixard::engine::state::operation::SavedVm;
use blixard::engine::state::*;
use blixard::text::{Code, Refusal};

const MIB: u64 = 1 << 20;

/// A cluster whose VM 1 runs on beta with a local disk.
fn running() -> Cluster {
    let mut cluster = four_nodes();
    run_on_beta(&mut cluster, with_disk());
    cluster
}

fn kill(cluster: &mut Cluster, vm: u64) {
    cluster.verb(vm, VmVerb::Kill).unwrap();
    if cluster.expect_vm(vm).power.is_active() {
        node_report(cluster, vm, VmReport::Ended).unwrap();
    }
}

fn add_ceph(cluster: &mut Cluster) -> String {
    crate::secrets::add_secret(cluster, "key");
    let text = |text: &str| Some(text.to_owned());
    let changes =
        storage::CephChanges { pool: text("vms"), monitors: text("a"), secret: text("key"), ..Default::default() };
    cluster.submit_ok(
        user("root"),
        Command::Storage { name: "fast".to_owned(), verb: storage::StorageVerb::New(changes) },
    );
    "fast".to_owned()
}

fn end_job(cluster: &mut Cluster, outcome: DiskJobOutcome) {
    let job = cluster.expect_vm(1).operations.disk_job().unwrap();
    let operation = Some(id_of(cluster, 1, job.kind()));
    node_report(cluster, 1, VmReport::DiskJob { job, outcome, operation }).unwrap();
}

fn finish_job(cluster: &mut Cluster) {
    end_job(cluster, DiskJobOutcome::Done { stored_bytes: MIB, was_frozen: false });
}

/// Takes a snapshot of VM 1, and returns its name.
fn take(cluster: &mut Cluster) -> String {
    cluster.verb(1, SNAPSHOT).unwrap();
    finish_job(cluster);
    cluster.expect_vm(1).volume.snapshots().last().unwrap().name.to_string()
}

fn id_of(cluster: &Cluster, vm: u64, kind: OperationKind) -> OperationId {
    cluster.expect_vm(vm).operations.get(kind).unwrap_or_else(|| panic!("no {kind}")).id.unwrap()
}

pub fn make_irreversible(cluster: &mut Cluster, vm: u64, kind: OperationKind) -> OperationId {
    let operation = id_of(cluster, vm, kind);
    node_report(cluster, vm, VmReport::Irreversible { operation }).unwrap();
    operation
}

fn report_write(cluster: &mut Cluster, vm: u64, status: DiskWriteStatus) {
    node_report(cluster, vm, VmReport::DiskWrite(DiskWrite::new(status))).unwrap();
}

fn request(cluster: &mut Cluster, by: &str, request: OperationRequest) -> Result<OperationId, Code> {
    match cluster.submit(user(by), Command::OperationNew(request)).map_err(|refusal| refusal.code)? {
        Reply::Created(id) => Ok(OperationId(id)),
        reply => panic!("{reply:?}"),
    }
}

fn back_up(cluster: &mut Cluster) -> Result<OperationId, Code> {
    request(cluster, "root", OperationRequest::Backup { vm: VmId(1), plan: None })
}

fn restore_disk(cluster: &mut Cluster, by: &str, replace: bool) -> Result<OperationId, Code> {
    let saved = SavedVm { identity: Some(cluster.expect_vm(1).identity()), ..SavedVm::default() };
    request(cluster, by, OperationRequest::RestoreDisk { saved, disk_bytes: MIB, replace })
}

fn tell(cluster: &mut Cluster, operation: OperationId, verb: OperationVerb) -> Result<Reply, Refusal> {
    cluster.submit(user("root"), Command::Operation { operation, verb })
}

fn state_of(cluster: &Cluster, id: OperationId) -> String {
    cluster.state.operations.get(id).unwrap().state().to_string()
}

fn lose_disk(cluster: &mut Cluster) {
    expire_lease(cluster, BETA);
    tell_node(cluster, BETA, NodeVerb::Forget);
}
