//! Applies the commands of images: registration of kernel images, imports, copies and deletion.

use super::import::{check_sha256, check_size};
use super::owner::check_image_owner;
use super::removal::delete_image;
use super::{ContainerInfo, ImageSource, Import, ImportReport, ImportRequest, ImportStatus, SHA256_DIGITS, update};
use crate::scheduler::capacity::capacity_freed;
use crate::transaction::Transaction;
use crate::{AccessTarget, DiskImage, EventKind, Image, NodeId, Permission, Reply};
use blixard_text::{Refusal, name};
use imbl::{OrdMap, OrdSet};
use std::sync::Arc;

pub(crate) fn register_image(
    tx: &mut Transaction<'_>,
    image_name: &str,
    size_bytes: u64,
    sha256: &str,
) -> Result<Reply, Refusal> {
    name::check(image_name)?;
    if sha256.len() != SHA256_DIGITS || !sha256.bytes().all(|b| b.is_ascii_hexdigit()) {
        return Err(Refusal::invalid(format!("invalid sha256: it must have {SHA256_DIGITS} hexadecimal digits")));
    }
    let existing = tx.state.images.named(image_name).cloned();
    if existing.as_ref().is_some_and(|image| image.import.is_some()) {
        return Err(Refusal::exists(format!("an imported image '{image_name}' exists; rename the directory")));
    }
    let node = tx.cx.node;
    if existing.as_ref().is_some_and(|image| image.sha256_on(node) == Some(sha256)) {
        return Ok(Reply::Unchanged);
    }
    let id = existing.as_ref().map_or_else(|| tx.state.images.allocate_id(), |image| Ok(image.id))?;
    let now = tx.cx.now;
    // The latest registration defines the image.
    let mismatched =
        existing.as_ref().map(|image| image.without_node(node).copies_differing_from(sha256)).unwrap_or_default();
    let image = Image {
        id,
        name: image_name.to_owned(),
        size_bytes,
        sha256: sha256.to_owned(),
        nodes: existing.as_ref().map(|i| i.nodes.clone()).unwrap_or_default().update(node),
        mismatched,
        created: existing.as_ref().map_or(now, |i| i.created),
        changed: now,
        changed_seq: tx.cx.seq,
        disk: None,
        import: None,
        damaged: OrdSet::new(),
        users: Vec::new(),
        container: None,
        replaced_by: None,
        updated_from: None,
    };
    let (event, reply) =
        if existing.is_some() { (EventKind::Set, Reply::Done) } else { (EventKind::Created, Reply::Created(id.0)) };
    tx.state.images.store(tx.cx, image, event);
    // A waiting VM or job may need a node with this image.
    capacity_freed(tx);
    Ok(reply)
}

/// The submitting node no longer has the image. The image is deleted once no node has it and no VM uses it.
pub(crate) fn image_removed_from_node(tx: &mut Transaction<'_>, image_name: &str) -> Result<Reply, Refusal> {
    let (node, image) = (tx.cx.node, tx.state.images.existing(image_name)?);
    if !image.nodes.contains(&node) || image.import.is_some() {
        return Ok(Reply::Unchanged);
    }
    let image = image.without_node(node);
    if image.nodes.is_empty() && !tx.state.vms.iter().any(|vm| vm.uses_image(image_name)) {
        return delete_image(tx, image_name);
    }
    tx.state.images.store(tx.cx, image, EventKind::Set);
    Ok(Reply::Done)
}

pub(crate) fn import_image(
    tx: &mut Transaction<'_>,
    image_name: &str,
    request: &ImportRequest,
) -> Result<Reply, Refusal> {
    if matches!(request.source, ImageSource::Url { .. } | ImageSource::Catalogue { mirror: Some(_), .. }) {
        // The node would send requests from inside its own network on the user's behalf.
        tx.check_permission(
            AccessTarget::Cluster,
            Permission::Administer,
            "url= and mirror= (upload the file instead)",
        )?;
    }
    if tx.state.settings().builder_image.as_deref() == Some(request.updates.as_deref().unwrap_or(image_name)) {
        // Otherwise any user could take the name after a deletion, and see the sources of all builds.
        tx.check_permission(AccessTarget::Cluster, Permission::Administer, "the image of builder-image=")?;
    }
    name::check(image_name)?;
    request.check()?;
    let updated = update::target(tx, image_name, request)?;
    tx.state.users.check_known(&request.users)?;
    request.secret.iter().try_for_each(|secret| tx.state.secret_for(tx.user(), secret).map(drop))?;
    let node = importing_node(tx, &request.source)?;
    let mut previous = tx.state.images.named(image_name).cloned();
    previous.as_ref().map(|image| check_replaceable(tx, image)).transpose()?;
    if updated.is_some() && previous.as_ref().is_some_and(|image| image.disk.is_some()) {
        return Err(Refusal::exists(format!("image '{image_name}' exists, and the update needs that name")));
    }
    if updated.is_some() && previous.take().is_some() {
        // An update is told by its id, which must be newer than the image's.
        tx.state.images.remove(tx.cx, image_name);
    }
    let event = if previous.is_some() { EventKind::Set } else { EventKind::Created };
    let mut image = previous.map_or_else(|| empty_image(tx, image_name), Ok)?;
    // An image that was ready before keeps its owner.
    let owner = image.import.take().filter(|_| image.disk.is_some()).map(|import| import.owner);
    if owner.is_none() || !request.users.is_empty() {
        image.users.clone_from(&request.users);
    }
    // An admin's update does not take the image from its owner.
    let owner = updated.and_then(|updated| updated.import).map(|import| import.owner).or(owner);
    image.import = Some(Import {
        owner: owner.unwrap_or_else(|| tx.user().to_owned()),
        request: request.clone(),
        attempt: tx.cx.seq,
        node,
        status: ImportStatus::Pending,
    });
    check_import_quota(tx, &image)?;
    let id = image.id;
    tx.state.images.store(tx.cx, image, event);
    Ok(Reply::Created(id.0))
}

/// The node that does an import. A snapshot needs the right to read its VM's disk.
fn importing_node(tx: &Transaction<'_>, source: &ImageSource) -> Result<NodeId, Refusal> {
    let ImageSource::Snapshot { vm: id, name } = source else { return Ok(tx.cx.node) };
    let vm = tx.state.vms.existing(*id)?;
    tx.check_vm_permission(*id, Permission::Control)?;
    if vm.boot.is_container() {
        return Err(Refusal::invalid("invalid from=: the VM of a container image cannot become an image; clone it"));
    }
    vm.snapshot_to_copy(tx.state, name).map(|(node, _)| node)
}

/// Checks the owner's quota for an import. It may replace a failed one, which may have had another owner.
fn check_import_quota(tx: &Transaction<'_>, image: &Image) -> Result<(), Refusal> {
    let Some((owner, needed)) = image.charge() else { return Ok(()) };
    let replaced = tx.state.images.named(&image.name).and_then(Image::charge).filter(|(before, _)| *before == owner);
    tx.state.check_user_quota(owner, replaced.map_or(needed, |(_, charged)| needed.minus(charged)))
}

fn empty_image(tx: &mut Transaction<'_>, image_name: &str) -> Result<Image, Refusal> {
    Ok(Image {
        id: tx.state.images.allocate_id()?,
        name: image_name.to_owned(),
        size_bytes: 0,
        sha256: String::new(),
        nodes: OrdSet::new(),
        mismatched: OrdMap::new(),
        created: tx.cx.now,
        changed: tx.cx.now,
        changed_seq: tx.cx.seq,
        disk: None,
        import: None,
        damaged: OrdSet::new(),
        users: Vec::new(),
        container: None,
        replaced_by: None,
        updated_from: None,
    })
}

/// A name can be imported again after a failure, or if the node that was importing it is down.
fn check_replaceable(tx: &Transaction<'_>, image: &Image) -> Result<(), Refusal> {
    let name = &image.name;
    let exists = |advice: &str| Err(Refusal::exists(format!("image '{name}' exists already{advice}")));
    let is_up = |node| tx.state.nodes.get(node).is_some_and(|node| node.is_live());
    let is_updatable = image.disk.is_some() && image.replaced_by.is_none();
    match &image.import {
        Some(_) if image.is_absent() => exists(" as the version of a restored VM; choose another name"),
        Some(_) if image.failure().is_some() && image.disk.is_none() => Ok(()),
        Some(import) if import.is_active() && is_up(import.node) => {
            exists(" and is being imported; wait for that import, or delete the image to cancel it")
        }
        Some(import) if import.status != ImportStatus::Ready => check_image_owner(tx, name),
        _ if is_updatable => exists("; --update (update=yes) replaces it with a new version, or choose another name"),
        _ => exists("; delete it first or choose another name"),
    }
}

pub(crate) fn set_image_users(tx: &mut Transaction<'_>, image_name: &str, users: &[String]) -> Result<Reply, Refusal> {
    tx.state.users.check_known(users)?;
    let image = tx.state.images.existing(image_name)?;
    if image.users == users {
        return Ok(Reply::Unchanged);
    }
    // Its earlier versions may hold the same private data.
    for image in tx.state.images.replaced_versions(image_name).into_iter().chain([image]) {
        tx.state.images.store(tx.cx, Image { users: users.to_vec(), ..image }, EventKind::Set);
    }
    Ok(Reply::Done)
}

pub(crate) fn set_upload_size(tx: &mut Transaction<'_>, image_name: &str, bytes: u64) -> Result<Reply, Refusal> {
    check_image_owner(tx, image_name)?;
    check_size(bytes)?;
    let mut image = tx.state.images.existing(image_name)?;
    match &mut image.import {
        Some(import) if import.request.size_bytes == Some(bytes) => return Ok(Reply::Unchanged),
        Some(import) if import.is_active() && import.request.size_follows => {
            (import.request.size_bytes, import.request.size_follows) = (Some(bytes), false);
        }
        _ => return Err(Refusal::invalid("invalid size=: it can be set only during an upload with size=later")),
    }
    tx.state.check_image_size(image_name, bytes)?;
    tx.state.images.store(tx.cx, image, EventKind::Set);
    Ok(Reply::Done)
}

pub(crate) fn import_report(
    tx: &mut Transaction<'_>,
    image_name: &str,
    attempt: u64,
    report: &ImportReport,
) -> Result<Reply, Refusal> {
    let mut image = tx.state.images.existing(image_name)?;
    let stale = || Refusal::stale(format!("image '{image_name}' is busy with another import"));
    let import = image.import.as_mut().filter(|import| import.attempt == attempt).ok_or_else(stale)?;
    if (report, &import.status) == (&ImportReport::Started, &ImportStatus::Pending) {
        (import.node, import.status) = (tx.cx.node, ImportStatus::Running);
        tx.state.images.store(tx.cx, image, EventKind::Set);
        return Ok(Reply::Done);
    }
    if import.node != tx.cx.node {
        return Err(stale());
    }
    match report {
        ImportReport::Ready { disk, size_bytes, container } if import.is_active() => {
            finish_import(tx, image, disk, *size_bytes, container.clone())
        }
        ImportReport::Failed { reason } if import.is_active() => Ok(fail_image(tx, image, reason)),
        ImportReport::Unchanged if import.is_active() => match update::check_unchanged(tx.state, &image) {
            Ok(current) => {
                image.set_status(ImportStatus::Ready);
                update::keep(tx, current, image);
                Ok(Reply::Done)
            }
            Err(refusal) => Ok(fail_image(tx, image, &refusal.message)),
        },
        ImportReport::Started | ImportReport::Ready { .. } | ImportReport::Failed { .. } | ImportReport::Unchanged => {
            Ok(Reply::Unchanged)
        }
    }
}

fn finish_import(
    tx: &mut Transaction<'_>,
    mut image: Image,
    disk: &DiskImage,
    size_bytes: u64,
    container: Option<Arc<ContainerInfo>>,
) -> Result<Reply, Refusal> {
    check_sha256(&disk.sha256)?;
    let user = tx.state.vms.iter().find(|vm| vm.uses_image(&image.name));
    if let Some(vm) = user.filter(|_| image.sha256 != disk.sha256) {
        let reason = format!(
            "vm {} is pinned to sha256 {}, and this file has {}; import the original file, or delete the VM",
            vm.id, image.sha256, disk.sha256
        );
        return Ok(fail_image(tx, image, &reason));
    }
    // Only now is the unpacked size known.
    if let Err(refusal) = tx.state.check_image_size(&image.name, size_bytes) {
        return Ok(fail_image(tx, image, &refusal.message));
    }
    let target = image.import.as_ref().and_then(|import| import.request.updates.as_deref());
    let updated = match target.map(|target| update::check_replacement(tx.state, target, disk)).transpose() {
        Ok(updated) => updated,
        Err(refusal) => return Ok(fail_image(tx, image, &refusal.message)),
    };
    // A copy of `data` brings a lost image back without its description.
    if container.is_some() || image.sha256 != disk.sha256 {
        image.container = container;
    }
    (image.sha256, image.size_bytes, image.disk) = (disk.sha256.clone(), size_bytes, Some(disk.clone()));
    image.nodes = OrdSet::unit(tx.cx.node);
    image.damaged.clear();
    image.set_status(ImportStatus::Ready);
    match updated {
        Some(current) => update::replace(tx, current, image),
        None => tx.state.images.store(tx.cx, image, EventKind::Ready),
    }
    capacity_freed(tx);
    Ok(Reply::Done)
}

fn fail_image(tx: &mut Transaction<'_>, mut image: Image, reason: &str) -> Reply {
    if image.snapshot_being_imported().is_some() {
        // A drain may have been waiting for the import.
        capacity_freed(tx);
    }
    image.fail(reason);
    tx.state.images.store(tx.cx, image, EventKind::failed(reason));
    Reply::Done
}

/// The submitting node has gained or lost its copy of an image.
pub(crate) fn record_image_copy(
    tx: &mut Transaction<'_>,
    image_name: &str,
    sha256: &str,
    present: bool,
    damaged: bool,
) -> Result<Reply, Refusal> {
    let mut image = tx.state.images.existing(image_name)?;
    if image.disk.as_ref().is_none_or(|disk| disk.sha256 != sha256) {
        return Err(Refusal::stale(format!("image '{image_name}' has been replaced")));
    }
    if image.nodes.contains(&tx.cx.node) == present {
        return Ok(Reply::Unchanged);
    }
    if present {
        image.nodes.insert(tx.cx.node);
        image.damaged.remove(&tx.cx.node);
        image.set_status(ImportStatus::Ready);
    } else {
        image = image.without_copies(|node| node == tx.cx.node);
        image.damaged.extend(damaged.then_some(tx.cx.node));
    }
    tx.state.images.store(tx.cx, image, EventKind::Set);
    capacity_freed(tx);
    Ok(Reply::Done)
}
