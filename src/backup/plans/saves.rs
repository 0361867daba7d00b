//! Saves one VM into a plan's directory: for a round of the plan, or for a user.

use super::{note, progress};
use blixard_backup::catalog::Catalog;
use blixard_backup::inventory::{Identity, Inventory, check_not_lost};
use blixard_backup::save::{ByPlan, SNAPSHOT_MINUTES_MAX, Saved, save};
use blixard_backup::store::{IfLocked, Store, is_full};
use blixard_backup::vms;
use blixard_client::{Cluster, view};
use blixard_command::failure::{Failure, explained};
use blixard_command::output::print;
use blixard_engine::local::backup_job::{BackupJob, SaveOutcome};
use blixard_engine_state::VmId;
use blixard_text::Code;
use std::path::Path;

/// The backups of one VM between two runs. Only a run prunes, so without a limit a user could fill the directory.
const BETWEEN_RUNS_MAX: usize = 10;
/// What a plan leaves free on its node's disk: twice the amount below which the node refuses its users' writes.
const NODE_RESERVE_BYTES: u64 = 256 << 20;

/// Opens the plan's directory for writing.
pub(super) fn open_store(job: &BackupJob, if_locked: IfLocked) -> Result<Store, Failure> {
    let mut store = Store::create(Path::new(&job.spec.dir), if_locked)?;
    if share_space(&store.dir, &job.data_dir) {
        store.keep_free(NODE_RESERVE_BYTES);
    }
    Ok(store)
}

/// The subvolumes of one file system have different device numbers, but the same size.
fn share_space(one: &Path, other: &Path) -> bool {
    let size = |path: &Path| rustix::fs::statvfs(path).ok().map(|stats| (stats.f_blocks, stats.f_frsize));
    size(one).is_some_and(|own| Some(own) == size(other))
}

pub(super) fn is_busy(failure: &Failure) -> bool {
    matches!(failure, Failure::At { error, .. } if error.is_refused_with(Code::Busy) || error.is_refused_with(Code::Again))
}

pub(super) async fn in_round(
    client: &Cluster,
    job: &BackupJob,
    vm: VmId,
    trusts_directory: bool,
    last_rank: Option<u64>,
) -> SaveOutcome {
    let plan = ByPlan { name: Some(&job.plan), key: &job.key, is_incremental: trusts_directory };
    let failure = match explained(client, try_in_round(client, job, vm, plan, last_rank)).await {
        Ok(rank) => return SaveOutcome::Saved { rank },
        Err(failure) => failure,
    };
    let found = client.vm(vm.0).find().await;
    if found.is_ok_and(|found| found.is_none_or(|vm| vm.state == view::VmState::Deleting)) {
        SaveOutcome::Gone
    } else if is_busy(&failure) {
        SaveOutcome::Busy(failure.to_string())
    } else if is_full(&failure) {
        SaveOutcome::Full(failure.to_string())
    } else {
        SaveOutcome::Failed(failure.to_string())
    }
}

/// Returns the backup's rank.
async fn try_in_round(
    client: &Cluster,
    job: &BackupJob,
    id: VmId,
    plan: ByPlan<'_>,
    last_rank: Option<u64>,
) -> Result<Option<u64>, Failure> {
    let store = open_store(job, IfLocked::Wait)?;
    store.check_space(0)?;
    if let Some(rank) = last_rank {
        store.assume_last_rank(rank);
    }
    let vm = client.vm(id.0).view().await?;
    // Its recovery, or work that its node has left, would keep it busy.
    if !vm.operations.is_empty() {
        vms::check_node_up(client, &vm).await?;
    }
    check_has_disks(client, &vm).await?;
    let Saved { backup, transfer, .. } = save(client, &store, vm, Some(plan)).await?;
    note(format!("saved {backup}: {} of {} chunks were new", transfer.fetched, transfer.chunks));
    Ok(store.last_rank())
}

/// Saves one VM with the rights of the user who asks.
pub(super) async fn between_runs(client: &Cluster, job: &BackupJob, id: &str, last_run_ms: u64) -> Result<(), Failure> {
    let vm = vms::within(client, id, SNAPSHOT_MINUTES_MAX, vms::is_idle).await?;
    check_has_disks(client, &vm).await?;
    let mut store = open_store(job, IfLocked::Fail)?;
    store.report_progress_to(progress::reporter());
    let catalog = Catalog::read(&store, Inventory::default())?;
    let history = catalog.history(&Identity::Vm(vm.identity.clone().unwrap_or_default()));
    let unpruned = history.iter().filter(|saved| saved.is_extra && saved.created_ms > last_run_ms);
    if unpruned.count() >= BETWEEN_RUNS_MAX {
        return Err(Failure::Vm(format!(
            "VM {} has been saved {BETWEEN_RUNS_MAX} times since the plan last pruned; wait for its next run",
            vm.label()
        )));
    }
    let plan = ByPlan { name: None, key: &job.key, is_incremental: false };
    let Saved { backup, .. } = save(client, &store, vm, Some(plan)).await?;
    let _shown_in_its_status = vms::within(client, id, SNAPSHOT_MINUTES_MAX, vms::is_idle).await;
    print(format!("{backup}\n").as_bytes())
}

/// The backup of a lost disk would be empty, and would make good ones expire.
async fn check_has_disks(client: &Cluster, vm: &view::Vm) -> Result<(), Failure> {
    if vm.disk_missing {
        return Err(Failure::Vm("its disk is missing".to_owned()));
    }
    if vms::is_off(vm) {
        for directory in vms::disk_directories(vm) {
            check_not_lost(client, &directory).await?;
        }
    }
    Ok(())
}
