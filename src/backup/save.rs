//! `blixard backup`: copies a temporary snapshot of a VM. Only the chunks that the directory lacks are transferred.

use super::download::{Download, Transfer};
use super::manifest::{Manifest, Volume, backup_name, now, now_ms, parse_ms};
use super::operation::{Operation, Subject};
use super::store::{IfLocked, Store};
use super::{RESTORED_CONTAINER, guest_files, interruptible, note, read, request, vms};
use blixard_client::{Cluster, view};
use blixard_command::failure::Failure;
use blixard_command::output::print;
use blixard_command::progress::with_spinner;
use blixard_command::text::parse_vm;
use blixard_text::kv::KeyValues;
use blixard_util::signals::ShutdownSignals;
use clap::Args;
use std::path::PathBuf;

/// How long a backup waits for other work on the disks, and for its own snapshot.
const IDLE_MINUTES_MAX: u64 = 60;
pub const SNAPSHOT_MINUTES_MAX: u64 = 10;

#[derive(Debug, Clone, Args)]
pub struct Backup {
    /// The VM's name or number
    #[arg(value_parser = parse_vm)]
    vm: String,
    /// The directory, which is created if needed. It can hold many backups, of any VMs
    dir: PathBuf,
    /// DIR is the name of a backup plan that covers the VM; the plan's node does the work
    #[arg(long)]
    plan: bool,
}

/// The plan that makes a backup.
#[derive(Clone, Copy)]
pub struct ByPlan<'a> {
    /// The plan keeps a snapshot under its name for the next run. None for a backup between runs, which leaves none.
    pub name: Option<&'a str>,
    pub key: &'a str,
    /// Whether it may build on its last backup without reading that.
    pub is_incremental: bool,
}

pub struct Saved {
    pub backup: String,
    pub transfer: Transfer,
    /// The temporary snapshot.
    snapshot: Option<String>,
}

pub async fn run(client: &Cluster, arguments: &Backup) -> Result<(), Failure> {
    if arguments.plan {
        let path = format!("backups/{}/save", arguments.dir.display());
        let vm = &arguments.vm;
        return request::send(client, &path, &format!("vm={vm}\n"), &format!("backing up {vm}")).await;
    }
    let vm = client.vm(&arguments.vm).view().await?;
    let id = &vm.id.to_string();
    // This fails for a user who may not back up the VM, before the directory is created.
    read(client, &format!("vms/{id}/userdata")).await?;
    let store = Store::create(&arguments.dir, IfLocked::Fail)?;
    let mut signals = ShutdownSignals::listen().map_err(Failure::Runtime)?;
    let saving = interruptible(client, &mut signals, save(client, &store, vm, None));
    let saved = with_spinner(&format!("backing up {}", arguments.vm), saving).await;
    let Saved { backup, transfer, snapshot } =
        saved.map_err(|failure| Failure::Vm(format!("{failure}; no backup was added")))?;
    if let Some(snapshot) = snapshot {
        let removal = interruptible(client, &mut signals, await_removal(client, id, &snapshot));
        if let Err(failure) = with_spinner("removing the temporary snapshot", removal).await {
            note(format!("warning: the snapshot '{snapshot}' may remain until the VM's next backup: {failure}"));
        }
    }
    let summary = KeyValues::new()
        .line("backup", &backup)
        .line("chunks", transfer.chunks)
        .line("fetched", transfer.fetched)
        .line("fetched-bytes", transfer.fetched_bytes)
        .optional_line("repaired", Some(transfer.repaired).filter(|count| *count > 0));
    print(summary.print().as_bytes())
}

pub async fn save(client: &Cluster, store: &Store, vm: view::Vm, plan: Option<ByPlan<'_>>) -> Result<Saved, Failure> {
    let id = &vm.id.to_string();
    let label = vm.name.as_deref().unwrap_or(id);
    for hostdev in &vm.hostdevs {
        note(format!("a disk that hostdev {} gives to {label} is not in the backup", hostdev.name));
    }
    let mut manifest = Manifest {
        name: vm.name.clone(),
        created: now(),
        spec: String::from_utf8_lossy(&read(client, &format!("vms/{id}/spec")).await?).trim().to_owned(),
        image_sha256: vm.next_image_sha256.clone().or(vm.image_sha256),
        container: vm.container,
        image_changed: vm.next_image_sha256.is_some(),
        userdata: store.add_unless_empty(&read(client, &format!("vms/{id}/userdata")).await?)?,
        identity: vm.identity,
        instance_id: vm.instance_id,
        owner: Some(vm.owner),
        set: vm.set,
        lineage: vm.lineage,
        plan: plan.map(|plan| plan.key.to_owned()),
        is_extra: plan.is_some_and(|plan| plan.name.is_none()),
        ..Manifest::default()
    };
    manifest.uploads = guest_files::save(client, store, id, &manifest.spec).await?;
    if let Some(uuid) = &vm.uuid {
        // A restore of a lost VM creates one with another number, and Windows binds its activation to the UUID.
        manifest.spec += &format!(" uuid={uuid}");
    }
    let mut saved =
        Saved { backup: backup_name(label, &manifest.created), transfer: Transfer::default(), snapshot: None };
    // The cluster refuses the backup of volumes without a first disk, and says why.
    if vm.spec.disk().is_some() && vm.state != view::VmState::Defined || !vm.volumes.is_empty() {
        let (snapshot, transfer) = save_disks(client, id, store, &mut manifest, plan).await?;
        saved.snapshot = Some(snapshot);
        saved.transfer = transfer;
    } else if vm.spec.disk().is_some() {
        note(format!("VM {label} has never started, so it has no disk to save"));
    } else if plan.is_none() {
        note(format!("warning: VM {label} has no disk, so the backup has only its attributes and none of its files"));
    }
    store.add_manifest(&saved.backup, manifest, cluster_ms(client).await).map(|()| saved)
}

/// A confined user cannot read it, and has only the local clock.
pub(super) async fn cluster_ms(client: &Cluster) -> u64 {
    let clock: view::Clock = client.read_fields("clock").await.unwrap_or_default();
    parse_ms(&clock.newest_entry).unwrap_or_else(now_ms)
}

/// Copies the disks and the firmware state. Returns the name of the temporary snapshot.
async fn save_disks(
    client: &Cluster,
    id: &str,
    store: &Store,
    manifest: &mut Manifest,
    plan: Option<ByPlan<'_>>,
) -> Result<(String, Transfer), Failure> {
    let (operation, subject) = start(client, id, manifest, plan).await?;
    let snapshot = subject.snapshot.unwrap_or_default();
    let vm = vms::within(client, id, SNAPSHOT_MINUTES_MAX, |vm| {
        vms::snapshot_state(vm, &snapshot) != Some(view::SnapshotState::Taking)
    })
    .await?;
    if vms::snapshot_state(&vm, &snapshot) != Some(view::SnapshotState::Ready) {
        return Err(Failure::Vm(vm.disk_job_error.unwrap_or_else(|| "the backup was cancelled".to_owned())));
    }
    // Unlike Blixard's own agent, it runs the guest's hooks, and may be configured not to freeze.
    if vm.guest_agent.is_some() && vm.snapshot(&snapshot).is_some_and(|snapshot| !snapshot.frozen) {
        note(format!(
            "warning: qemu-guest-agent did not freeze VM {}, so the backup is like a disk after a power cut",
            vm.label()
        ));
    }
    if let Some(name) = vm.snapshot(&snapshot).and_then(|snapshot| snapshot.image.as_ref()) {
        // It only serves a warning, and the user may not be allowed to see the image.
        let image: view::Image = client.view(&format!("images/{name}")).await.unwrap_or_default();
        let is_other = manifest.image_changed && image.sha256 != manifest.image_sha256;
        manifest.booted_image_sha256 = image.sha256.filter(|_| is_other && name != RESTORED_CONTAINER);
    }
    manifest.last_boot = subject.container;
    manifest.version = subject.version.filter(|_| plan.is_some_and(|plan| plan.name.is_some()));
    manifest.efivars = store.add_unless_empty(&read(client, &format!("vms/{id}/efivars")).await?)?;
    manifest.tpm = store.add_unless_empty(&read(client, &format!("vms/{id}/tpm")).await?)?;

    let mut download = Download::open(client, store, format!("vms/{id}/snapshots/{snapshot}/chunks")).await?;
    let mut previous = Manifest::default();
    if let Some((base, version)) = subject.base.zip(subject.base_version)
        && plan.is_some_and(|plan| plan.is_incremental)
    {
        download.send(format_args!("base {base}")).await?;
        previous = store.find_version(manifest.name.as_deref().unwrap_or(id), &version).unwrap_or_default();
    }
    manifest.disk = Some(download.disk(previous.disk.as_ref()).await?);
    for settings in operation.volumes.clone() {
        download.send(format_args!("volume {}", settings.name)).await?;
        let previous = previous.volumes.iter().find(|volume| volume.settings.name == settings.name);
        let disk = download.disk(previous.map(|volume| &volume.disk)).await?;
        manifest.volumes.push(Volume { identity: subject.identities.get(&settings.name).cloned(), settings, disk });
    }
    let transfer = download.close();
    operation.finish().await?;
    Ok((snapshot, transfer))
}

async fn start(
    client: &Cluster,
    id: &str,
    manifest: &Manifest,
    plan: Option<ByPlan<'_>>,
) -> Result<(Operation, Subject), Failure> {
    // A plan retries instead, and so learns at once of a storage that is down.
    vms::within(client, id, IDLE_MINUTES_MAX, |vm| vms::is_idle(vm) || plan.is_some()).await?;
    let uploads = (!manifest.uploads.is_empty()).then_some("yes");
    let attributes = [("plan", plan.and_then(|plan| plan.name)), ("uploads", uploads)];
    Operation::start(client, &format!("vms/{id}/save"), "start", &attributes).await
}

/// The snapshots that plans keep must not stand in the way of a replacement.
pub(super) async fn remove_bases(client: &Cluster, vm: &view::Vm) {
    if vms::is_off(vm)
        && !vm.disk_missing
        && let Err(failure) = remove_snapshots_of_backups(client, vm).await
    {
        note(format!("warning: {failure}"));
    }
}

async fn remove_snapshots_of_backups(client: &Cluster, vm: &view::Vm) -> Result<(), Failure> {
    let id = &vm.id.to_string();
    for left in vm.snapshots.iter().filter(|snapshot| snapshot.origin == view::SnapshotOrigin::Backup) {
        vms::control(client, id, &format!("remove-snapshot name={}\n", left.name)).await?;
        await_removal(client, id, &left.name).await?;
    }
    Ok(())
}

async fn await_removal(client: &Cluster, id: &str, snapshot: &str) -> Result<(), Failure> {
    let vm = vms::when(client, id, |vm| {
        vms::snapshot_state(vm, snapshot) != Some(view::SnapshotState::Removing) && vms::is_idle(vm)
    })
    .await?;
    match vms::snapshot_state(&vm, snapshot) {
        None => Ok(()),
        Some(_) => Err(Failure::Vm(vm.disk_job_error.unwrap_or_default())),
    }
}
