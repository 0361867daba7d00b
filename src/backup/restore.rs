//! `blixard restore-vm`: verifies a backup, and writes it into the VM that the cluster chooses or creates.

use super::detached::{self, VolumeJson};
use super::manifest::Manifest;
use super::operation::{self, Operation, parse_json};
use super::restore_spec::RestoreSpec;
use super::save::remove_snapshots_of_backups;
use super::store::{ChunkSet, Store};
use super::upload::{write_disk, write_userdata, write_volumes};
use super::verify::{check, list, select, verify};
use super::vm_json::VmJson;
use super::{INTERRUPTED, explained, interruptible, note, read, read_if_exists, stand_in};
use blixard_client::failure::{Failure, at};
use blixard_client::output::print;
use blixard_client::progress::with_spinner;
use blixard_client::text::{cat, quote_attribute};
use blixard_client::vm::{self, parse_name, write};
use blixard_ninep::client::Client;
use blixard_ninep::linux::open;
use blixard_text::attrs::quote;
use blixard_text::{Code, size, yes_no};
use blixard_util::signals::ShutdownSignals;
use clap::Args;
use std::path::PathBuf;

const RESTORE_FILE: &str = "operations/restore";

#[derive(Debug, Clone, Default, Args)]
pub struct RestoreVm {
    /// A directory that 'blixard backup' or a plan has written
    dir: PathBuf,
    /// DIR is the name of a backup plan, whose node does the work
    #[arg(long, conflicts_with_all = ["check", "missing"])]
    plan: bool,
    /// Attributes that replace the saved ones, such as memory=2G; ATTR= leaves one out
    #[arg(value_name = "ATTR=VALUE", conflicts_with_all = ["list", "check"])]
    attrs: Vec<String>,
    /// Restore a copy under this name, or with --replace into the VM of this name
    #[arg(long, conflicts_with_all = ["list", "check"])]
    name: Option<String>,
    /// Replace the disk and volumes of the existing, stopped VM, once the backup has been verified
    #[arg(long, conflicts_with_all = ["list", "check"])]
    replace: bool,
    /// Restore every missing disk of the cluster from its VM's newest backup
    #[arg(long, conflicts_with_all = ["list", "check", "attrs", "name", "replace", "backup"])]
    missing: bool,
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
    pub fn run_offline(&self) -> Option<Result<(), Failure>> {
        let store = (!self.plan && (self.list || self.check)).then(|| Store::open(&self.dir))?;
        Some(
            store
                .check_has_backups()
                .and_then(|()| if self.list { list(&store) } else { check(&store, self.backup.as_deref()) }),
        )
    }

    pub(super) fn with_target(name: Option<String>, replace: bool, attrs: Vec<String>) -> RestoreVm {
        RestoreVm { name, replace, attrs, ..RestoreVm::default() }
    }

    /// Has the plan's node do the work.
    async fn request(&self, client: &Client, plan: &str) -> Result<(), Failure> {
        if self.list {
            return cat(client, &[format!("backups/{plan}/list")]).await;
        }
        let backup = self.backup.as_deref().ok_or(Failure::InvalidArguments("--plan needs --backup or --list"))?;
        let name = self.name.as_deref().map(|name| format!(" name={}", quote(name))).unwrap_or_default();
        let spec = Vec::from_iter(self.attrs.iter().map(|word| quote_attribute(word))).join(" ");
        let line =
            format!("backup={} spec={} replace={}{name}\n", quote(backup), quote(&spec), yes_no::print(self.replace));
        let path = format!("backups/{plan}/restore");
        let file = client.open(&path, open::READ_WRITE).await.map_err(at(&path))?;
        file.write(0, line.as_bytes()).await.map_err(at(&path))?;
        let reply = with_spinner(&format!("restoring {backup}"), file.read(0)).await.map_err(at(&path))?;
        for line in String::from_utf8_lossy(&reply).lines() {
            match line.split_once(' ') {
                Some(("error", reason)) => return Err(Failure::Vm(reason.to_owned())),
                Some(("blixard:", warning)) => note(warning),
                _ => print(format!("{line}\n").as_bytes())?,
            }
        }
        Ok(())
    }
}

/// What a restore has created, and must remove if it fails.
#[derive(Default)]
struct Created {
    image: Option<&'static str>,
    vm: Option<String>,
}

pub async fn run(client: &Client, arguments: &RestoreVm) -> Result<(), Failure> {
    if arguments.plan {
        return arguments.request(client, &arguments.dir.to_string_lossy()).await;
    }
    let store = Store::open(&arguments.dir);
    store.check_has_backups()?;
    if !arguments.missing {
        return restore(client, &store, arguments, select(&store, arguments.backup.as_deref())?).await;
    }
    let mut failed = 0;
    for (subject, backup) in newest_of_missing_disks(client, &store).await? {
        let restored = match backup {
            Some(backup) => restore(client, &store, arguments, backup).await,
            None => {
                Err(Failure::Vm("the directory has no backup that records it; try --backup NAME --replace".to_owned()))
            }
        };
        match restored {
            Ok(()) => {}
            Err(Failure::Vm(reason)) if reason == INTERRUPTED => return Err(Failure::Vm(reason)),
            Err(failure) => {
                note(format!("{subject}: {failure}"));
                failed += 1;
            }
        }
    }
    if failed == 0 { Ok(()) } else { Err(Failure::Vm(format!("disks that are still missing: {failed}"))) }
}

/// Each VM whose disk or volume is missing, and each such detached volume, with its newest backup that has a disk.
async fn newest_of_missing_disks(client: &Client, store: &Store) -> Result<Vec<(String, Option<String>)>, Failure> {
    let mut backups = Vec::new();
    for backup in store.backups()? {
        match store.manifest(&backup) {
            Ok(manifest) if manifest.disks().next().is_some() => {
                backups.extend(manifest.identity.map(|identity| (identity, manifest.created, backup)))
            }
            Ok(_) => {}
            Err(failure) => note(format!("warning: {backup} is skipped: {failure}")),
        }
    }
    let newest = |wanted: Option<&String>| {
        Some(backups.iter().filter(|(identity, ..)| wanted == Some(identity)).max()?.2.clone())
    };
    let vms: Vec<VmJson> = parse_json("vms/json", &read(client, "vms/json").await?)?;
    let volumes = read_if_exists(client, "volumes/json").await?;
    let mut volumes: Vec<VolumeJson> =
        volumes.map_or(Ok(Vec::new()), |json| parse_json("volumes/json", json.as_bytes()))?;
    // An interrupted restore leaves a detached volume without data, and with a new identity.
    let interrupted = volumes.iter().filter(|volume| volume.state == "failed" && volume.vm.is_none());
    let interrupted = Vec::from_iter(interrupted.filter_map(|volume| {
        Some((format!("volume {}", volume.name), Some(select(store, Some(&detached::subject(&volume.name))).ok()?)))
    }));
    volumes.retain(|volume| volume.state == "missing" && volume.backup);
    let lacks_volume = |vm: &VmJson| volumes.iter().any(|volume| volume.vm == Some(vm.id));
    // A VM may have had its first start after the cluster's backup.
    let is_wanted = |(vm, backup): &(&VmJson, Option<String>)| {
        vm.disk_missing || lacks_volume(vm) || vm.state == "defined" && backup.is_some()
    };
    let vms = vms.iter().map(|vm| (vm, newest(vm.identity.as_ref()))).filter(is_wanted);
    let detached = volumes.iter().filter(|volume| volume.vm.is_none());
    let detached = detached.map(|volume| (format!("volume {}", volume.name), newest(Some(&volume.directory))));
    Ok(vms.map(|(vm, backup)| (format!("VM {}", vm.id), backup)).chain(detached).chain(interrupted).collect())
}

pub(super) async fn restore(
    client: &Client,
    store: &Store,
    arguments: &RestoreVm,
    backup: String,
) -> Result<(), Failure> {
    let manifest = store.manifest(&backup)?;
    if let Some(volume) = manifest.detached_volume() {
        if !arguments.attrs.is_empty() {
            return Err(Failure::InvalidArguments("the backup of a volume takes no ATTR=VALUE"));
        }
        let name = parse_name(arguments.name.as_ref().unwrap_or(&volume.settings.name))
            .map_err(|refusal| Failure::Vm(refusal.message))?;
        verify(store, &backup, &mut ChunkSet::default())?;
        let restoring = explained(client, detached::restore(client, store, &manifest, &name, arguments.replace));
        with_spinner(&format!("restoring {backup}"), restoring).await?;
        return print(format!("{name}\n").as_bytes());
    }
    let spec = RestoreSpec::new(&manifest, arguments.name.as_deref(), &arguments.attrs)?;
    let has_operations = operation::is_supported(client).await?;
    if arguments.replace && manifest.disk.is_none() {
        return Err(Failure::InvalidArguments("--replace needs a backup that has a disk"));
    }
    if arguments.replace && !has_operations {
        return Err(Failure::InvalidArguments("--replace needs every node to be upgraded first"));
    }
    if !manifest.volumes.is_empty() && !has_operations {
        return Err(Failure::InvalidArguments("a backup with volumes needs every node to be upgraded first"));
    }
    let volumes = Vec::from_iter(manifest.volumes.iter().map(|volume| &volume.settings));
    let volumes = serde_json::json!(volumes).to_string();
    let restore = Restore { client, store, backup, manifest, spec, volumes, has_operations };
    let id = match restore.reserve_saved_vm(arguments).await? {
        Some((operation, id)) => restore.fill(operation, &id).await.map(|()| id)?,
        None if arguments.missing => return Err(Failure::Vm("its disk is no longer missing".to_owned())),
        None => restore.create().await?,
    };
    print(format!("{id}\n").as_bytes())
}

struct Restore<'c> {
    client: &'c Client,
    store: &'c Store,
    backup: String,
    manifest: Manifest,
    spec: RestoreSpec,
    /// The settings of the saved volumes, as JSON.
    volumes: String,
    has_operations: bool,
}

impl Restore<'_> {
    /// Starts a restore into an existing VM. Returns `None` if the backup is to become a new one.
    async fn reserve_saved_vm(&self, arguments: &RestoreVm) -> Result<Option<(Operation, String)>, Failure> {
        let Some(disk) = self.manifest.disk.as_ref().filter(|_| self.has_operations) else { return Ok(None) };
        let disk = size::print(disk.bytes);
        let is_chosen_by_name = self.spec.name != self.manifest.name || arguments.replace && arguments.name.is_some();
        let identity = self.manifest.identity.as_deref().filter(|_| !is_chosen_by_name);
        if arguments.replace {
            self.remove_bases(identity).await?;
        }
        let attributes = [
            ("identity", identity),
            ("name", self.spec.name.as_deref()),
            ("volumes", Some(&*self.volumes)),
            ("instance-id", self.manifest.instance_id.as_deref()),
            ("disk", Some(disk.as_str())),
            ("replace", arguments.replace.then_some("yes")),
        ];
        match Operation::start(self.client, RESTORE_FILE, "fill", &attributes).await {
            Err(Failure::At { error, .. }) if error.is_refused_with(Code::NotFound) => Ok(None),
            started => started.map(|(operation, subject)| Some((operation, subject.vm.to_string()))),
        }
    }

    /// The snapshots that plans keep must not stand in the way of a replacement.
    async fn remove_bases(&self, identity: Option<&str>) -> Result<(), Failure> {
        let vms: Vec<VmJson> = parse_json("vms/json", &read(self.client, "vms/json").await?)?;
        let same = vms.iter().find(|vm| identity.is_some() && vm.identity.as_deref() == identity);
        let target = same.or_else(|| vms.iter().find(|vm| vm.name.is_some() && vm.name == self.spec.name));
        if let Some(vm) =
            target.filter(|vm| matches!(&*vm.state, "stopped" | "suspended" | "failed") && !vm.disk_missing)
            && let Err(failure) = remove_snapshots_of_backups(self.client, vm).await
        {
            note(format!("warning: {failure}"));
        }
        Ok(())
    }

    /// The VM keeps its spec and its user data, which may be newer than the backup.
    async fn fill(&self, operation: Operation, id: &str) -> Result<(), Failure> {
        if self.spec.has_given_attributes() {
            return Err(Failure::Vm(format!(
                "VM {id} keeps its attributes: leave out ATTR=VALUE, and change them with 'set' in its ctl"
            )));
        }
        self.verify()?;
        let mut signals = ShutdownSignals::listen().map_err(Failure::Runtime)?;
        let filling = interruptible(self.client, &mut signals, async {
            if !operation.keeps_disk {
                write_disk(self.client, self.store, &self.manifest, id).await?;
            }
            self.finish(operation).await
        });
        with_spinner(&format!("restoring {}", self.backup), filling).await
    }

    fn verify(&self) -> Result<(), Failure> {
        let Manifest { image_sha256, disk, instance_id, .. } =
            verify(self.store, &self.backup, &mut ChunkSet::default())?;
        if image_sha256.is_some() && disk.is_some() && (instance_id.is_none() || !self.has_operations) {
            note(
                "warning: the backup or the cluster is of an older release, so the cloud-init instance id is not restored; \
                 unless the disk returns to its own VM, cloud-init runs write_files and runcmd again, and replaces the \
                 SSH host keys",
            );
        }
        Ok(())
    }

    async fn create(mut self) -> Result<String, Failure> {
        let client = self.client;
        if let Some(name) = &self.spec.name
            && read_if_exists(client, &format!("vms/{name}/state")).await?.is_some()
        {
            return Err(Failure::Vm(format!("a VM named '{name}' already exists; choose another name with --name")));
        }
        self.verify()?;
        let needs_stand_in = self.spec.lacks_disk_image(client, &self.manifest).await?;
        self.spec.drop_missing_objects(client).await?;

        let mut signals = ShutdownSignals::listen().map_err(Failure::Runtime)?;
        let mut created = Created::default();
        let restored = async {
            if needs_stand_in {
                let importing = stand_in::import(client, self.manifest.container, &mut created.image);
                self.spec.set_image(interruptible(client, &mut signals, importing).await?);
            }
            let advice = "change a saved attribute with ATTR=VALUE, or leave it out with ATTR=";
            // Not interruptible: the VM's number must be known in order to delete it.
            let (operation, id) = self.new_vm().await.map_err(|failure| Failure::Vm(format!("{failure}; {advice}")))?;
            created.vm = Some(id.clone());
            let filling = interruptible(client, &mut signals, self.complete(operation, &id));
            with_spinner(&format!("restoring {}", self.backup), filling).await.map(|()| id)
        };
        match restored.await {
            Ok(id) => Ok(id),
            Err(failure) => Err(roll_back(client, created, &failure).await),
        }
    }

    async fn new_vm(&self) -> Result<(Option<Operation>, String), Failure> {
        let spec = self.spec.line();
        if !self.has_operations {
            return Ok((None, explained(self.client, vm::create(self.client, &spec)).await?));
        }
        let attributes = [
            ("spec", Some(spec.trim_end())),
            ("name", self.spec.name.as_deref()),
            ("volumes", Some(&*self.volumes)),
            ("instance-id", self.manifest.instance_id.as_deref()),
            ("owner", self.manifest.owner.as_deref()),
        ];
        let (operation, subject) = Operation::start(self.client, RESTORE_FILE, "create", &attributes).await?;
        Ok((Some(operation), subject.vm.to_string()))
    }

    async fn finish(&self, operation: Operation) -> Result<(), Failure> {
        write_volumes(self.client, self.store, &self.manifest, &operation.volumes).await?;
        operation.finish().await
    }

    async fn complete(&self, operation: Option<Operation>, id: &str) -> Result<(), Failure> {
        write_userdata(self.client, self.store, &self.manifest, id).await?;
        write_disk(self.client, self.store, &self.manifest, id).await?;
        match (operation, &self.spec.name) {
            (Some(operation), _) => self.finish(operation).await,
            // The name comes last, so that a restore that was killed cannot be mistaken for the VM.
            (None, Some(name)) => write(self.client, id, "ctl", &format!("set name={name}\n")).await,
            (None, None) => Ok(()),
        }
    }
}

async fn roll_back(client: &Client, created: Created, failure: &Failure) -> Failure {
    if let Some(id) = created.vm {
        // The end of its operation deletes it too, and may have done so already.
        let is_deleted = write(client, &id, "ctl", "delete\n").await.is_ok()
            || matches!(read_if_exists(client, &format!("vms/{id}/state")).await, Ok(None));
        if !is_deleted {
            return Failure::Vm(format!(
                "{failure}; the incomplete VM {id} may remain: remove it with 'blixard rm vms/{id}'"
            ));
        }
        vm::until_deleted(client, [id]).await;
    }
    if let Some(image) = created.image {
        // An empty image that stays does no harm.
        let _removed = client.remove(&format!("images/{image}")).await;
    }
    Failure::Vm(format!("{failure}; no VM was created"))
}
