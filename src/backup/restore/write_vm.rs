//! Verifies a VM's backup, and writes it into the VM that the cluster chooses or creates.

use super::arguments::RestoreVm;
use super::spec::RestoreSpec;
use super::{container, replace, stand_in};
use crate::manifest::{Manifest, SavedContainer};
use crate::operation::Operation;
use crate::save::remove_bases;
use crate::source::Source;
use crate::store::{ChunkSet, Store};
use crate::upload::{write_disk, write_userdata, write_volumes};
use crate::verify::verify_chunks;
use crate::{guest_files, interruptible, note, read_if_exists, vms};
use blixard_client::{Cluster, view};
use blixard_command::failure::Failure;
use blixard_command::progress::with_spinner;
use blixard_text::attrs::quote;
use blixard_text::{Code, size};
use blixard_util::signals::ShutdownSignals;
use std::time::Duration;
use tokio::time::timeout;

const RESTORE_FILE: &str = "operations/restore";
/// A node that is down deletes its VMs when it is back.
const DELETE_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns its number.
pub(super) async fn restore_vm(
    client: &Cluster,
    store: &Store,
    arguments: &RestoreVm,
    source: &Source<'_>,
) -> Result<String, Failure> {
    let manifest = source.manifest.clone();
    let backup = source.chosen.backup.clone();
    let mut spec = RestoreSpec::new(&manifest, arguments.name.as_deref(), &arguments.attrs)?;
    if arguments.trial {
        spec.make_trial(client, arguments, &manifest).await?;
    }
    if arguments.replace && manifest.disk.is_none() {
        return Err(Failure::InvalidArguments("--replace needs a backup that has a disk"));
    }
    let volumes = Vec::from_iter(manifest.volumes.iter().map(|volume| &volume.settings));
    let volumes = serde_json::json!(volumes).to_string();
    let last_boot = container::last_boot(&manifest);
    // A copy is not the VM that a spec file describes.
    let is_copy = arguments.trial || spec.name != manifest.name;
    let set = manifest.set.clone().filter(|_| !is_copy);
    let is_image_given = spec.is_given("image");
    let is_trial = arguments.trial;
    let continues = source.predecessor().filter(|_| !is_copy).map(|vm| (vm, source.chosen.rank.to_string()));
    let restore =
        Restore { client, source, store, backup, manifest, spec, volumes, last_boot, set, continues, is_trial };
    let reserved = if arguments.trial { None } else { restore.reserve_saved_vm(arguments).await? };
    let keeps_disk = reserved.as_ref().is_some_and(|(operation, _)| operation.keeps_disk);
    let is_new = reserved.is_none();
    let id = match reserved {
        Some((operation, id)) => restore.fill(operation, &id).await.map(|()| id)?,
        None if arguments.missing => return Err(Failure::Vm("its disk is no longer missing".to_owned())),
        None => restore.create().await?,
    };
    let vm = client.vm(&id).view().await?;
    if arguments.trial {
        note_trial(&vm);
    } else if is_new && arguments.name.is_none() {
        note_taken_names(&vm, &source.manifest);
    }
    source.report(keeps_disk);
    if source.manifest.container && source.manifest.disk.is_some() && !keeps_disk {
        container::note_other_image(client, &vm, &source.manifest, is_image_given).await?;
    } else if is_image_given {
        note_unused_image(&vm, &source.manifest);
    }
    container::note_missing_mounts(client, &vm).await;
    Ok(id)
}

/// Only a container can switch to another image.
fn note_unused_image(vm: &view::Vm, manifest: &Manifest) {
    if manifest.disk.is_some() && manifest.image_sha256.is_some() && vm.image_sha256 != manifest.image_sha256 {
        note(format!(
            "warning: the VM boots the disk that is in the backup, although it has image={}",
            vm.spec.image()
        ));
    }
}

fn note_trial(vm: &view::Vm) {
    let end = vm.expires.as_ref().map(|time| format!("; it is deleted with its volumes at {time}")).unwrap_or_default();
    note(format!("start the copy with 'blixard start {}'{end}", vm.label()));
}

/// A spec file or a script that names the saved volume would use the old data.
fn note_taken_names(vm: &view::Vm, manifest: &Manifest) {
    for saved in manifest.volumes.iter().map(|volume| &volume.settings) {
        if vm.volumes.iter().any(|own| own.serial == saved.serial && own.name != saved.name) {
            note(format!(
                "the VM does not use the existing volume '{}'; to get that name back, delete that volume if you no \
                 longer need its data, run 'blixard delete --volumes {}', and restore again",
                saved.name, vm.id
            ));
        }
    }
}

/// How a new VM gets its image.
enum ImageChoice {
    InSpec,
    /// The cluster names the version that is on a container's disk, whether it has that or not.
    SavedVersion,
    /// It is created with an empty image, and may then be given another.
    StandIn {
        then: Option<String>,
    },
}

/// What a restore has created, and must remove if it fails.
#[derive(Default)]
struct Created {
    image: Option<&'static str>,
    vm: Option<String>,
}

struct Restore<'c> {
    client: &'c Cluster,
    source: &'c Source<'c>,
    store: &'c Store,
    backup: String,
    manifest: Manifest,
    spec: RestoreSpec,
    /// The settings of the saved volumes, as JSON.
    volumes: String,
    /// None unless the backup is of a container, and knows the version of its image.
    last_boot: Option<SavedContainer>,
    /// The set that a new VM joins.
    set: Option<String>,
    /// The VM whose history a new VM continues, and the backup's rank.
    continues: Option<(&'c str, String)>,
    is_trial: bool,
}

impl Restore<'_> {
    /// Starts a restore into an existing VM. Returns `None` if the backup is to become a new one.
    async fn reserve_saved_vm(&self, arguments: &RestoreVm) -> Result<Option<(Operation, String)>, Failure> {
        let Some(disk) = &self.manifest.disk else { return Ok(None) };
        let disk = size::print(disk.bytes);
        let is_chosen_by_name = self.spec.name != self.manifest.name || arguments.replace && arguments.name.is_some();
        let identity = self.manifest.identity.as_deref().filter(|_| !is_chosen_by_name);
        if arguments.replace
            && let Some(vm) = self.find_replaced(identity).await?
        {
            replace::confirm_for_vm(&vm, self.source, arguments.is_confirmed)?;
            remove_bases(self.client, &vm).await;
        }
        let container = self.last_boot_as_json();
        let attributes = [
            ("container", container.as_deref()),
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

    fn last_boot_as_json(&self) -> Option<String> {
        self.last_boot.as_ref().map(|boot| serde_json::json!(boot).to_string())
    }

    async fn find_replaced(&self, identity: Option<&str>) -> Result<Option<view::Vm>, Failure> {
        let vms = self.client.vms().await?;
        let same = vms.iter().find(|vm| identity.is_some() && vm.identity.as_deref() == identity);
        let target = same.or_else(|| vms.iter().find(|vm| vm.name.is_some() && vm.name == self.spec.name));
        Ok(target.cloned())
    }

    /// The VM keeps its spec and its user data, which may be newer than the backup.
    async fn fill(&self, operation: Operation, id: &str) -> Result<(), Failure> {
        if self.spec.has_given_attributes() {
            let label = self.client.vm(id).view().await?.label();
            return Err(Failure::Vm(format!(
                "VM {label} keeps its attributes: leave out ATTR=VALUE, and change them with 'blixard set {label}'"
            )));
        }
        self.verify()?;
        let vm = self.client.vm(id).view().await?;
        if vm.state == view::VmState::Asleep {
            note(format!(
                "warning: VM {} is asleep; after the restore it stays stopped until you start it",
                vm.label()
            ));
        }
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
        verify_chunks(self.store, &self.backup, &self.manifest, &mut ChunkSet::default())?;
        let Manifest { image_sha256, disk, instance_id, .. } = &self.manifest;
        if image_sha256.is_some() && disk.is_some() && instance_id.is_none() {
            note(
                "warning: the backup is of an older release, so the cloud-init instance id is not restored; unless the \
                 disk returns to its own VM, cloud-init runs write_files and runcmd again, and replaces the SSH host \
                 keys",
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
        let image = self.choose_image().await?;
        self.spec.drop_unusable(client).await?;
        let files = self.spec.values("file");
        guest_files::restore(client, self.store, &self.manifest.uploads, &files).await?;
        let set_files = self.spec.take_files();
        if let Some(owner) = &self.manifest.owner
            && matches!(read_if_exists(client, &format!("users/{owner}/status")).await, Ok(None))
        {
            note(format!("its owner '{owner}' is not a user of this cluster, so the VM becomes yours"));
        }

        let mut signals = ShutdownSignals::listen().map_err(Failure::Runtime)?;
        let mut created = Created::default();
        let restored = async {
            if let ImageChoice::StandIn { .. } = &image {
                let importing = stand_in::import(client, self.manifest.container, &mut created.image);
                self.spec.set_image(interruptible(client, &mut signals, importing).await?);
            }
            let advice = "change a saved attribute with ATTR=VALUE, or leave it out with ATTR=";
            // Not interruptible: the VM's number must be known in order to delete it.
            let new_vm = self.new_vm(&image).await;
            let (operation, id) = new_vm.map_err(|failure| Failure::Vm(format!("{failure}; {advice}")))?;
            created.vm = Some(id.clone());
            if let ImageChoice::StandIn { then: Some(name) } = &image {
                vms::control(client, &id, &format!("set image={}\n", quote(name))).await?;
            }
            if let Some(verb) = &set_files {
                vms::control(client, &id, verb).await?;
            }
            self.spec.note_dropped_secrets(client, &id).await?;
            let filling = interruptible(client, &mut signals, self.complete(operation, &id));
            with_spinner(&format!("restoring {}", self.backup), filling).await.map(|()| id)
        };
        match restored.await {
            Ok(id) => Ok(id),
            Err(failure) => Err(roll_back(client, created, &failure).await),
        }
    }

    async fn choose_image(&mut self) -> Result<ImageChoice, Failure> {
        self.spec.use_saved_version(self.client, &self.manifest).await?;
        let lacks_image = self.spec.lacks_disk_image(self.client, &self.manifest).await?;
        let is_given = self.spec.is_given("image");
        let name = self.spec.values("image").pop();
        if let Some(boot) = &self.last_boot {
            let was_pending = self.manifest.image_sha256.as_ref() != Some(&boot.sha256);
            if was_pending && lacks_image {
                let name = name.unwrap_or_default();
                note(format!("image={name} is left out: it had not run yet, and this cluster lacks that version"));
            }
            let switches = is_given || was_pending && !lacks_image;
            return Ok(if switches { ImageChoice::InSpec } else { ImageChoice::SavedVersion });
        }
        if lacks_image {
            let name = stand_in::name(self.manifest.container);
            note(format!("the VM's disk image was not found in this cluster; using the empty image '{name}'"));
            return Ok(ImageChoice::StandIn { then: None });
        }
        // The disk was not made from this image, so the guest must be told to switch to it.
        if self.manifest.container && self.manifest.disk.is_some() && (self.manifest.image_changed || is_given) {
            return Ok(ImageChoice::StandIn { then: name });
        }
        Ok(ImageChoice::InSpec)
    }

    async fn new_vm(&self, image: &ImageChoice) -> Result<(Operation, String), Failure> {
        let spec = self.spec.line();
        let container = self.last_boot_as_json();
        let switches_image = container.is_some() && matches!(image, ImageChoice::InSpec);
        let attributes = [
            ("spec", Some(spec.trim_end())),
            ("container", container.as_deref()),
            ("switch-image", switches_image.then_some("yes")),
            ("set", self.set.as_deref()),
            ("continues", self.continues.as_ref().map(|(vm, _)| *vm)),
            ("order", self.continues.as_ref().map(|(_, rank)| rank.as_str())),
            ("name", self.spec.name.as_deref()),
            ("volumes", Some(&*self.volumes)),
            ("instance-id", self.manifest.instance_id.as_deref()),
            ("owner", self.manifest.owner.as_deref()),
            ("trial", self.is_trial.then_some("yes")),
        ];
        let (operation, subject) = Operation::start(self.client, RESTORE_FILE, "create", &attributes).await?;
        Ok((operation, subject.vm.to_string()))
    }

    async fn finish(&self, operation: Operation) -> Result<(), Failure> {
        write_volumes(self.client, self.store, &self.manifest, &operation.volumes).await?;
        operation.finish().await
    }

    async fn complete(&self, operation: Operation, id: &str) -> Result<(), Failure> {
        write_userdata(self.client, self.store, &self.manifest, id).await?;
        write_disk(self.client, self.store, &self.manifest, id).await?;
        self.finish(operation).await
    }
}

async fn roll_back(client: &Cluster, created: Created, failure: &Failure) -> Failure {
    if let Some(id) = created.vm {
        // The end of its operation deletes it too, and may have done so already.
        let is_deleted = vms::control(client, &id, "delete\n").await.is_ok()
            || matches!(read_if_exists(client, &format!("vms/{id}/state")).await, Ok(None));
        if !is_deleted {
            return Failure::Vm(format!(
                "{failure}; the incomplete VM {id} may remain: remove it with 'blixard delete {id}'"
            ));
        }
        // It keeps its name, addresses and quota until it is gone.
        if timeout(DELETE_TIMEOUT, with_spinner("deleting", client.vm(id).until_gone())).await.is_err() {
            note("warning: the deletion continues in the background; see 'blixard list state=deleting'");
        }
    }
    if let Some(image) = created.image {
        // An empty image that stays does no harm.
        let _removed = client.ninep().remove(&format!("images/{image}")).await;
    }
    Failure::Vm(format!("{failure}; no VM was created"))
}
