//! `blixard backup`: copies a temporary snapshot of a VM. Only the chunks that the directory lacks are transferred.

use super::manifest::{ChunkId, Disk, Manifest, parse_index};
use super::store::{FILE_BYTES_MAX, Store};
use super::{interruptible, note, read};
use crate::failure::{Failure, at};
use crate::output::print;
use crate::progress::with_spinner;
use crate::vms::{Status, parse_vm, write};
use blixard_ninep::client::{Client, ClientError, ClientFile};
use blixard_ninep::linux::open;
use blixard_text::Code;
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
    let vm = &arguments.vm;
    let status = match Status::read(client, vm).await {
        Err(Failure::At { error, .. }) if error.is_refused_with(Code::NotFound) => {
            return Err(Failure::Vm(format!("VM '{vm}' was not found; 'blixard status' lists the VMs")));
        }
        status => status?,
    };
    let (id, given) = (status.get("id"), |key| Some(status.get(key).to_owned()).filter(|value| !value.is_empty()));
    // This is read first, because it fails for a user who may not back up the VM.
    let userdata = read(client, &format!("vms/{id}/userdata")).await?;
    let store = Store::create(&arguments.dir)?;
    let now_ms = u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or_default();
    let mut manifest = Manifest {
        name: given("name"),
        created: rfc3339(now_ms),
        spec: String::from_utf8_lossy(&read(client, &format!("vms/{id}/spec")).await?).trim().to_owned(),
        image_sha256: given("image-sha256"),
        userdata: add_unless_empty(&store, &userdata)?,
        efivars: None,
        disk: None,
    };
    let mut transfer = Transfer::default();
    let has_disk = given("disk").is_some() && status.get("state") != "defined";
    if !has_disk && given("disk").is_some() {
        note(&format!("VM {vm} has never started, so it has no disk to save"));
    }
    let mut signals = ShutdownSignals::listen().map_err(Failure::Runtime)?;
    // Some file systems have no colons in names.
    let backup = format!("{}@{}", manifest.name.as_deref().unwrap_or(id), manifest.created.replace([':', '-'], ""));
    let snapshot = format!("backup-{now_ms}");
    let save = async {
        if has_disk {
            take_snapshot(client, id, &snapshot).await?;
            manifest.efivars = add_unless_empty(&store, &read(client, &format!("vms/{id}/efivars")).await?)?;
            let source = ChunkSource::open(client, format!("vms/{id}/snapshots/{snapshot}/chunks")).await?;
            manifest.disk = Some(copy_disk(&source, &store, &mut transfer).await?);
        }
        store.add_manifest(&backup, &manifest)
    };
    let saved = with_spinner(&format!("backing up {vm}"), interruptible(client, &mut signals, save)).await;
    let removal = interruptible(client, &mut signals, remove_snapshots(client, id, |name| name == snapshot));
    if has_disk && let Err(failure) = with_spinner("removing the temporary snapshot", removal).await {
        note(&format!("warning: the snapshot '{snapshot}' may remain until the VM's next backup: {failure}"));
    }
    saved.map_err(|failure| Failure::Vm(format!("{failure}; no backup was added")))?;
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

async fn take_snapshot(client: &Client, id: &str, name: &str) -> Result<(), Failure> {
    // A backup that was killed has left its snapshot.
    remove_snapshots(client, id, |_name| true).await?;
    write(client, id, "ctl", &format!("snapshot name={name} origin=backup\n")).await?;
    let status = await_disk_job(client, id).await?;
    match backup_snapshots(client, id).await?.iter().any(|taken| taken == name) {
        true => Ok(()),
        false => Err(Failure::Vm(format!("the snapshot failed: {}", status.get("disk-job-error")))),
    }
}

/// Removes the selected snapshots among those that backups took, and waits until the disk is idle.
async fn remove_snapshots(client: &Client, id: &str, is_selected: impl Fn(&str) -> bool) -> Result<(), Failure> {
    // A snapshot that is still being taken cannot be removed.
    await_disk_job(client, id).await?;
    for name in backup_snapshots(client, id).await?.iter().filter(|name| is_selected(name)) {
        write(client, id, "ctl", &format!("remove-snapshot name={name}\n")).await?;
        let status = await_disk_job(client, id).await?;
        if backup_snapshots(client, id).await?.contains(name) {
            return Err(Failure::Vm(format!("snapshot '{name}' was not removed: {}", status.get("disk-job-error"))));
        }
    }
    Ok(())
}

async fn backup_snapshots(client: &Client, id: &str) -> Result<Vec<String>, Failure> {
    let list = read(client, &format!("vms/{id}/snapshots/list")).await?;
    let name_if_backup = |row: &str| match row.split_whitespace().collect::<Vec<_>>().as_slice() {
        [name, _state, _created, "backup", ..] => Some((*name).to_owned()),
        _ => None,
    };
    Ok(String::from_utf8_lossy(&list).lines().filter_map(name_if_backup).collect())
}

/// Returns the VM's status once it has no disk job. `wait` would also wait for a VM that keeps failing to start.
async fn await_disk_job(client: &Client, id: &str) -> Result<Status, Failure> {
    let path = format!("vms/{id}/events");
    let events = client.open(&path, open::READ_ONLY).await.map_err(at(&path))?;
    loop {
        let status = Status::read(client, id).await?;
        if status.get("disk-job").is_empty() {
            return Ok(status);
        }
        if events.read(0).await.map_err(at(&path))?.is_empty() {
            return Err(Failure::Vm(format!("VM {id} was deleted")));
        }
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

    /// The first reply takes as long as the node needs to copy the snapshot, so only the node limits the time.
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
