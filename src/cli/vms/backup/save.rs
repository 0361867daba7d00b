//! `blixard backup`: copies a temporary snapshot of a VM. Only the chunks that the directory lacks are transferred.

use super::manifest::{ChunkId, Disk, Manifest, Volume, parse_index};
use super::operation::{self, Operation};
use super::store::{FILE_BYTES_MAX, Store};
use super::vm_json::VmJson;
use super::{interruptible, note, read};
use crate::failure::{Failure, at};
use crate::output::print;
use crate::progress::with_spinner;
use crate::vms::{parse_vm, write};
use blixard_ninep::client::{Client, ClientError, ClientFile};
use blixard_ninep::linux::open;
use blixard_text::chunk_request::{ChunkRequest, SEGMENT_BYTES};
use blixard_text::kv::KeyValues;
use blixard_text::time::rfc3339;
use blixard_util::signals::ShutdownSignals;
use clap::Args;
use std::collections::BTreeMap;
use std::path::PathBuf;

#[derive(Debug, Clone, Args)]
pub struct Backup {
    /// The VM's name or number
    #[arg(value_parser = parse_vm)]
    vm: String,
    /// The directory, which is created if needed. It can hold many backups, of any VMs
    dir: PathBuf,
}

/// Counts the chunks of the disk that are not all zeros.
#[derive(Default)]
struct Transfer {
    chunks: u64,
    fetched: u64,
    fetched_bytes: u64,
    /// Those of the fetched ones that had a damaged file.
    repaired: u64,
}

pub(in crate::vms) async fn run(client: &Client, arguments: &Backup) -> Result<(), Failure> {
    let vm = VmJson::read(client, &arguments.vm).await?;
    let id = &vm.id.to_string();
    // This is read first, because it fails for a user who may not back up the VM.
    let userdata = read(client, &format!("vms/{id}/userdata")).await?;
    let store = Store::create(&arguments.dir)?;
    let mut manifest = Manifest {
        name: vm.name,
        created: rfc3339(u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or_default()),
        spec: String::from_utf8_lossy(&read(client, &format!("vms/{id}/spec")).await?).trim().to_owned(),
        image_sha256: vm.image_sha256,
        userdata: add_unless_empty(&store, &userdata)?,
        efivars: None,
        disk: None,
        identity: vm.identity,
        instance_id: vm.instance_id,
        owner: Some(vm.owner),
        volumes: Vec::new(),
        tpm: None,
    };
    // The cluster refuses the backup of volumes without a first disk, and says why.
    let has_disk = vm.spec.disk.is_some() && vm.state != "defined" || vm.volumes.is_some();
    if !has_disk && vm.spec.disk.is_some() {
        note(&format!("VM {} has never started, so it has no disk to save", arguments.vm));
    }
    // Some file systems have no colons in names.
    let backup = format!("{}@{}", manifest.name.as_deref().unwrap_or(id), manifest.created.replace([':', '-'], ""));
    let mut signals = ShutdownSignals::listen().map_err(Failure::Runtime)?;
    let mut transfer = Transfer::default();
    let save = async {
        let snapshot =
            if has_disk { Some(save_disk(client, id, &store, &mut manifest, &mut transfer).await?) } else { None };
        store.add_manifest(&backup, &manifest).map(|()| snapshot)
    };
    let saved = with_spinner(&format!("backing up {}", arguments.vm), interruptible(client, &mut signals, save)).await;
    if let Some(snapshot) = saved.map_err(|failure| Failure::Vm(format!("{failure}; no backup was added")))? {
        let removal = interruptible(client, &mut signals, await_removal(client, id, &snapshot));
        if let Err(failure) = with_spinner("removing the temporary snapshot", removal).await {
            note(&format!("warning: the snapshot '{snapshot}' may remain until the VM's next backup: {failure}"));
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

fn add_unless_empty(store: &Store, bytes: &[u8]) -> Result<Option<ChunkId>, Failure> {
    if bytes.is_empty() { Ok(None) } else { store.add(bytes).map(Some) }
}

/// Copies the disks and the firmware state. Returns the name of the temporary snapshot, which is being removed.
async fn save_disk(
    client: &Client,
    id: &str,
    store: &Store,
    manifest: &mut Manifest,
    transfer: &mut Transfer,
) -> Result<String, Failure> {
    let vm = VmJson::when(client, id, VmJson::is_idle).await?;
    let (operation, snapshot) = if operation::is_supported(client).await? {
        let (operation, subject) = Operation::start(client, &format!("vms/{id}/save"), "start", &[]).await?;
        (Some(operation), subject.snapshot.unwrap_or_default())
    } else {
        (None, take_plain_snapshot(client, id, &vm).await?)
    };
    let vm = VmJson::when(client, id, |vm| vm.snapshot_state(&snapshot) != Some("taking")).await?;
    if vm.snapshot_state(&snapshot) != Some("ready") {
        return Err(Failure::Vm(vm.disk_job_error.unwrap_or_else(|| "the backup was cancelled".to_owned())));
    }
    manifest.efivars = add_unless_empty(store, &read(client, &format!("vms/{id}/efivars")).await?)?;
    if operation.is_some() {
        manifest.tpm = add_unless_empty(store, &read(client, &format!("vms/{id}/tpm")).await?)?;
    }
    let source = ChunkSource::open(client, format!("vms/{id}/snapshots/{snapshot}/chunks")).await?;
    manifest.disk = Some(copy_disk(&source, store, transfer).await?);
    for settings in operation.iter().flat_map(|operation| operation.volumes.clone()) {
        source.file.write(0, format!("volume {}\n", settings.name).as_bytes()).await.map_err(at(&source.path))?;
        manifest.volumes.push(Volume { settings, disk: copy_disk(&source, store, transfer).await? });
    }
    drop(source);
    match operation {
        Some(operation) => operation.finish().await?,
        None => write(client, id, "ctl", &format!("remove-snapshot name={snapshot}\n")).await?,
    }
    Ok(snapshot)
}

/// For a cluster without operations, where a backup that fails leaves its snapshot to the next one.
async fn take_plain_snapshot(client: &Client, id: &str, vm: &VmJson) -> Result<String, Failure> {
    for left in vm.snapshots.iter().filter(|snapshot| snapshot.origin == "backup") {
        write(client, id, "ctl", &format!("remove-snapshot name={}\n", left.name)).await?;
        await_removal(client, id, &left.name).await?;
    }
    let name = format!("backup-{}", jiff::Timestamp::now().as_millisecond());
    write(client, id, "ctl", &format!("snapshot name={name} origin=backup\n")).await.map(|()| name)
}

async fn await_removal(client: &Client, id: &str, snapshot: &str) -> Result<(), Failure> {
    let vm = VmJson::when(client, id, |vm| vm.snapshot_state(snapshot) != Some("removing") && vm.is_idle()).await?;
    match vm.snapshot_state(snapshot) {
        None => Ok(()),
        Some(_) => Err(Failure::Vm(vm.disk_job_error.unwrap_or_default())),
    }
}

/// Stores the disk's chunks and indexes. A chunk that is there already is verified, so that a damaged one is replaced.
async fn copy_disk(source: &ChunkSource, store: &Store, transfer: &mut Transfer) -> Result<Disk, Failure> {
    let size = String::from_utf8_lossy(&source.request(ChunkRequest::Size).await?).trim().parse::<u64>().ok();
    let disk = size.map(|bytes| Disk { bytes, indexes: BTreeMap::new() }).filter(Disk::is_valid);
    let mut disk = disk.ok_or_else(|| source.invalid_reply())?;
    for segment in (0..disk.bytes).step_by(SEGMENT_BYTES as usize) {
        let listing = source.request(ChunkRequest::List(segment)).await?;
        for (offset, id) in parse_index(&listing, segment).ok_or_else(|| source.invalid_reply())? {
            transfer.chunks += 1;
            if store.chunk(&id).is_err() {
                let frame = source.request(ChunkRequest::Read(offset)).await?;
                transfer.repaired += u64::from(store.has_file(&id));
                store.add_frame(&id, &frame)?;
                transfer.fetched += 1;
                transfer.fetched_bytes += frame.len() as u64;
            }
        }
        disk.indexes.extend(add_unless_empty(store, &listing)?.map(|index| (segment, index)));
    }
    Ok(disk)
}

/// The open `chunks` file of a snapshot.
struct ChunkSource {
    file: ClientFile,
    path: String,
}

impl ChunkSource {
    async fn open(client: &Client, path: String) -> Result<ChunkSource, Failure> {
        let file = client.open(&path, open::READ_WRITE).await.map_err(at(&path))?;
        Ok(ChunkSource { file, path })
    }

    /// A reply may have to wait for a merge, so only the node limits the time.
    async fn request(&self, request: ChunkRequest) -> Result<Vec<u8>, Failure> {
        self.file.write(0, format!("{request}\n").as_bytes()).await.map_err(at(&self.path))?;
        let mut reply = Vec::new();
        while reply.len() <= FILE_BYTES_MAX {
            let part = self.file.read(reply.len() as u64).await.map_err(at(&self.path))?;
            if part.is_empty() {
                return Ok(reply);
            }
            reply.extend_from_slice(&part);
        }
        Err(self.invalid_reply())
    }

    fn invalid_reply(&self) -> Failure {
        at(&self.path)(ClientError::Protocol("its reply is malformed".to_owned()))
    }
}
