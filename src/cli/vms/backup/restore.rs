//! `blixard restore-vm`: verifies a backup and creates a stopped VM from it.

use super::manifest::{Disk, Manifest};
use super::qcow2::Layout;
use super::restore_spec::RestoreSpec;
use super::store::Store;
use super::{explained, interruptible, note, read, read_if_exists, settle};
use crate::failure::{Failure, at};
use crate::output::print;
use crate::progress::{Spinner, with_spinner};
use crate::vms::{Status, launch, write};
use blixard_ninep::client::{Client, ClientFile};
use blixard_ninep::linux::open;
use blixard_text::chunk_request::CHUNK_BYTES;
use blixard_text::columns::Table;
use blixard_text::{attrs::shown, size};
use blixard_util::signals::ShutdownSignals;
use clap::Args;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// An empty disk image for VMs whose own is missing. A restored disk is complete, and never reads from its image.
const STAND_IN_IMAGE: &str = "restored-disk";
/// A write that fits in one message between nodes. Only `disk` splits larger ones.
const FORWARDED_WRITE_BYTES: usize = 64 << 10;
/// How long a failed restore waits for its VM to be deleted.
const DELETE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Args)]
pub struct RestoreVm {
    /// A directory that 'blixard backup' has written
    dir: PathBuf,
    /// Attributes that replace the saved ones, such as memory=2G; ATTR= leaves one out
    #[arg(value_name = "ATTR=VALUE", conflicts_with_all = ["list", "check"])]
    attrs: Vec<String>,
    /// The name of the new VM; default: the saved one
    #[arg(long, conflicts_with_all = ["list", "check"])]
    name: Option<String>,
    /// A backup from --list, or a VM's name for its newest backup; default: the newest
    #[arg(long, value_name = "WHICH", conflicts_with = "list")]
    backup: Option<String>,
    /// Only list the backups; this needs no node
    #[arg(long, conflicts_with = "check")]
    list: bool,
    /// Only verify all backups, or the one that --backup selects; this needs no node
    #[arg(long)]
    check: bool,
}

impl RestoreVm {
    /// Runs `--list` or `--check`. Returns `None` for a restore, which needs a node.
    pub(crate) fn run_offline(&self) -> Option<Result<(), Failure>> {
        let store = Store::open(&self.dir);
        match (self.list, self.check) {
            (true, _) => Some(list(&store)),
            (_, true) => Some(check(&store, self.backup.as_deref())),
            _ => None,
        }
    }
}

fn list(store: &Store) -> Result<(), Failure> {
    let mut table = Table::new(&["backup", "disk", "spec"]);
    for backup in store.backups()? {
        table.row(match store.manifest(&backup) {
            Ok(Manifest { disk, spec, .. }) => {
                [backup, disk.map(|disk| size::print(disk.bytes)).unwrap_or_default(), spec]
            }
            Err(failure) => [backup, String::new(), failure.to_string()],
        });
    }
    print(table.print().as_bytes())
}

fn check(store: &Store, which: Option<&str>) -> Result<(), Failure> {
    let backups = if which.is_some() { vec![select(store, which)?] } else { store.backups()? };
    let mut damaged = 0;
    for backup in &backups {
        match verify(store, backup) {
            Ok(_) => print(format!("{backup} ok\n").as_bytes())?,
            Err(failure) => {
                print(format!("{backup} damaged: {failure}\n").as_bytes())?;
                damaged += 1;
            }
        }
    }
    match damaged {
        0 => Ok(()),
        _ => Err(Failure::Vm(format!("{damaged} of {} backups cannot be restored", backups.len()))),
    }
}

fn select(store: &Store, which: Option<&str>) -> Result<String, Failure> {
    let vm_of = |backup: &String| backup.split('@').next().unwrap_or_default().to_owned();
    let mut backups = store.backups()?;
    backups.retain(|backup| which.is_none_or(|which| backup == which || vm_of(backup) == which));
    let problem = match (backups.first(), backups.last()) {
        (Some(first), Some(newest)) if vm_of(first) == vm_of(newest) => return Ok(newest.clone()),
        (Some(_), _) => "the directory has backups of several VMs: choose one with --backup".to_owned(),
        (None, _) => format!("the backup '{}' was not found", shown(which.unwrap_or_default())),
    };
    Err(Failure::Vm(format!("{problem}; --list shows them")))
}

/// Reads a backup's manifest and every chunk that it needs.
fn verify(store: &Store, backup: &str) -> Result<Manifest, Failure> {
    let (manifest, _spinner) = (store.manifest(backup)?, Spinner::new(&format!("verifying {backup}")));
    let read_chunks = || -> Result<(), Failure> {
        manifest.userdata.iter().chain(&manifest.efivars).try_for_each(|id| store.chunk(id).map(drop))?;
        for (segment, index) in manifest.disk.iter().flat_map(|disk| &disk.indexes) {
            store.index(*segment, index)?.values().try_for_each(|id| store.disk_chunk(id).map(drop))?;
        }
        Ok(())
    };
    let remedy = "a new backup into this directory repairs it if the VM still has that data";
    read_chunks().map_err(|failure| Failure::Vm(format!("{failure}; {remedy}")))?;
    Ok(manifest)
}

/// What a restore has created, and must remove if it fails.
#[derive(Default)]
struct Created {
    has_image: bool,
    vm: Option<String>,
}

pub(in crate::vms) async fn run(client: &Client, arguments: &RestoreVm) -> Result<(), Failure> {
    let store = Store::open(&arguments.dir);
    let backup = select(&store, arguments.backup.as_deref())?;
    let mut spec = RestoreSpec::new(&store.manifest(&backup)?, arguments.name.as_deref(), &arguments.attrs)?;
    if let Some(name) = &spec.name
        && read_if_exists(client, &format!("vms/{name}/state")).await?.is_some()
    {
        return Err(Failure::Vm(format!("a VM named '{name}' already exists; choose another name with --name")));
    }
    let manifest = verify(&store, &backup)?;
    let needs_stand_in = spec.lacks_disk_image(client, &manifest).await?;
    spec.drop_missing_objects(client).await?;

    let (mut signals, mut created) = (ShutdownSignals::listen().map_err(Failure::Runtime)?, Created::default());
    let restored = async {
        if needs_stand_in {
            interruptible(client, &mut signals, import_stand_in(client, &mut created)).await?;
            spec.set_image(STAND_IN_IMAGE);
        }
        // Not interruptible: the VM's number must be known in order to delete it.
        let id = created.vm.insert(create(client, &spec).await?).clone();
        let filling = interruptible(client, &mut signals, fill(client, &store, &manifest, &id));
        with_spinner(&format!("restoring {backup}"), filling).await?;
        // The name comes last, so that a restore that was killed cannot be mistaken for the VM.
        if let Some(name) = &spec.name {
            write(client, &id, "ctl", &format!("set name={name}\n")).await?;
        }
        Ok::<String, Failure>(id)
    };
    let restored = restored.await;
    match restored {
        Ok(id) => print(format!("{id}\n").as_bytes()),
        Err(failure) => Err(roll_back(client, created, &failure).await),
    }
}

async fn import_stand_in(client: &Client, created: &mut Created) -> Result<(), Failure> {
    note(&format!("the VM's disk image was not found in this cluster; using the empty image '{STAND_IN_IMAGE}'"));
    let directory = format!("images/{STAND_IN_IMAGE}");
    let status = read_if_exists(client, &format!("{directory}/status")).await?;
    if status.is_none_or(|status| Status(status).get("state") == "failed") {
        let image: Vec<u8> = Layout::new(CHUNK_BYTES, &BTreeMap::new()).metadata().flatten().collect();
        let request = format!("name={STAND_IN_IMAGE} size={}\n", image.len());
        Upload::open(client, "images/new").await?.send(request.as_bytes()).await?;
        created.has_image = true;
        Upload::open(client, &format!("{directory}/data")).await?.send(&image).await?;
    }
    match settle(client, &directory).await?.as_str() {
        "ready" => Ok(()),
        _ => {
            let status = Status(read_if_exists(client, &format!("{directory}/status")).await?.unwrap_or_default());
            Err(Failure::Image { name: STAND_IN_IMAGE.to_owned(), reason: status.get("error").to_owned() })
        }
    }
}

async fn create(client: &Client, spec: &RestoreSpec) -> Result<String, Failure> {
    let advice = "change a saved attribute with ATTR=VALUE, or leave it out with ATTR=";
    let created = explained(client, launch::create(client, &spec.line())).await;
    created.map_err(|failure| Failure::Vm(format!("{failure}; {advice}")))
}

/// Writes the user data, the disk and the UEFI variables of a new VM.
async fn fill(client: &Client, store: &Store, manifest: &Manifest, id: &str) -> Result<(), Failure> {
    if let Some(userdata) = &manifest.userdata {
        let (path, text) = (format!("vms/{id}/userdata"), store.chunk(userdata)?);
        Upload::open(client, &path).await?.send(&text).await?;
        // The close cannot report an error. A read waits for its commit.
        if read(client, &path).await?.is_empty() {
            return Err(Failure::Vm("the user data was not saved; see 'blixard cat err'".to_owned()));
        }
    }
    let Some(disk) = &manifest.disk else { return Ok(()) };
    send_disk(Upload::open(client, &format!("vms/{id}/disk")).await?, store, disk).await?;
    // Another node may have the disk, and this one must have seen the write begin.
    read(client, "sync").await?;
    settle(client, &format!("vms/{id}")).await?;
    let status = Status::read(client, id).await?;
    if status.get("disk-write") != "done" {
        return Err(Failure::Vm(format!("the disk was not written: {}", status.get("disk-write-error"))));
    }
    let Some(efivars) = &manifest.efivars else { return Ok(()) };
    let mut upload = Upload::open(client, &format!("vms/{id}/efivars")).await?;
    for part in store.chunk(efivars)?.chunks(FORWARDED_WRITE_BYTES) {
        upload.send(part).await?;
    }
    Ok(())
}

/// Sends the disk as a qcow2 file and closes the upload. The node refuses a file that ends early.
async fn send_disk(mut upload: Upload, store: &Store, disk: &Disk) -> Result<(), Failure> {
    let mut chunk_counts = BTreeMap::new();
    for (segment, index) in &disk.indexes {
        chunk_counts.insert(*segment, store.index(*segment, index)?.len() as u64);
    }
    let layout = Layout::new(disk.bytes, &chunk_counts);
    for part in layout.metadata() {
        upload.send(&part).await?;
    }
    for (segment, index) in &disk.indexes {
        let index = store.index(*segment, index)?;
        upload.send(&layout.l2_table(*segment, index.keys().copied())).await?;
        for id in index.values() {
            upload.send(&store.disk_chunk(id)?).await?;
        }
    }
    Ok(())
}

async fn roll_back(client: &Client, created: Created, failure: &Failure) -> Failure {
    if let Some(id) = created.vm {
        if write(client, &id, "ctl", "delete\n").await.is_err() {
            return Failure::Vm(format!(
                "{failure}; the incomplete VM {id} remains: remove it with 'blixard rm vms/{id}'"
            ));
        }
        // The deletion proceeds whether or not this sees its end.
        let _deleted = tokio::time::timeout(DELETE_TIMEOUT, settle(client, &format!("vms/{id}"))).await;
    }
    if created.has_image {
        // An empty image that stays does no harm.
        let _removed = client.remove(&format!("images/{STAND_IN_IMAGE}")).await;
    }
    Failure::Vm(format!("{failure}; no VM was created"))
}

/// A file of the tree that is written in order. Dropping it closes the file.
struct Upload {
    file: ClientFile,
    path: String,
    offset: u64,
}

impl Upload {
    async fn open(client: &Client, path: &str) -> Result<Upload, Failure> {
        let file = client.open(path, open::WRITE_ONLY).await.map_err(at(path))?;
        Ok(Upload { file, path: path.to_owned(), offset: 0 })
    }

    async fn send(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        for part in bytes.chunks(self.file.write_max()) {
            self.file.write(self.offset, part).await.map_err(at(&self.path))?;
            self.offset += part.len() as u64;
        }
        Ok(())
    }
}
