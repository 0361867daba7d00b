//! `/images`: the images that VMs boot from.

pub(super) mod catalogue;
mod data;
mod new;

pub(super) use new::attribute_docs;

use super::access::privacy::Readers;
use super::core::qid::kind;
use super::core::row;
use super::core::streams;
use super::core::table::FileContent::{Blob, Live, Text};
use super::core::table::{CallFile, FileDef, KindTable, ObjectMeta, RequestContext};
use super::core::verbs::{Attributes, Verb, VerbAction};
use crate::core::facts::KindFacts;
use crate::core::json;
use crate::core::views::{build, cell, non_empty, owned, word_list};
use blixard_api::view;
use blixard_engine_state::image::{ImageSource, Import, ImportStatus};
use blixard_engine_state::user::names;
use blixard_engine_state::{Command, DiskFormat, Image, ImageId, NodeId, ObjectKind, State};
use blixard_fs_tree::{Behaviour, Handle, OpenMode};
use blixard_text::{Refusal, columns::Table, comma_list, kv::KeyValues, size, time::rfc3339};
use std::sync::Arc;

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::list(1, Text(list), "one line per image"),
    row::new(2, &new::CLONE_FILE, "write attributes to import a disk image"),
    row::json(3, Live(|request| json::array(request, &KIND, one_json)), "all images as a JSON array"),
];

#[rustfmt::skip]
static OBJECT_FILES: &[FileDef] = &[
    row::ctl(1, VERBS),
    row::status(2, Live(status), "its state, size and other details, as `key value` lines")
        .read_by(Readers::ANYONE.whole_for(Readers::USERS)),
    row::file(3, "data", Blob(&data::DATA), Readers::OWNER,
        "the file of an imported image; write it to upload, read it to export").behaves_as(Behaviour::IMAGE),
    row::wait(4, wait, "blocks until the import has ended, then gives `ready` or `failed`").read_by(Readers::ANYONE),
    row::json(5, Live(one_json), "its status as a JSON object"),
    CALL.numbered(6),
];

static CALL: CallFile = CallFile::immediate(VERBS);

fn by_id(state: &State, id: u64) -> Option<&Image> {
    state.images.get(ImageId(id))
}

pub(super) static KIND: KindTable = KindTable {
    number: kind::IMAGES,
    name: "images",
    facts: KindFacts {
        attributes: Some(|| attribute_docs().into()),
        keywords: &[("state", &["ready", "importing", "failed", "absent"])],
        creation_outcome,
        ..KindFacts::of("image")
    },
    parent: None,
    files: FILES,
    object_files: OBJECT_FILES,
    subdirectories: &[],
    numbered: false,
    find: |state, name| state.images.named(name).map(|i| i.id.0),
    object: |state, id| {
        let image = by_id(state, id)?;
        Some(ObjectMeta {
            name: Some(image.name.clone()),
            owner: image.import.as_ref().map(|import| import.owner.clone()),
            changed: image.changed,
            changed_seq: image.changed_seq,
        })
    },
    after: |state, after| {
        let images = state.images.iter().map(|image| (image.id.0, Some(image.name.as_str())));
        let mut later: Vec<_> = images.filter(|(id, _)| *id > after).collect();
        later.sort_unstable();
        Box::new(later.into_iter())
    },
    linked_after: |_, _| Box::new(std::iter::empty()),
    entity: ObjectKind::Image,
    delete: |state, id| by_id(state, id).map(|i| Command::ImageForget { name: i.name.clone() }),
};

static VERBS: &[Verb] = &[
    Verb {
        name: "delete",
        attributes: &[],
        help: "delete it unless a VM uses it; the files of a kernel image stay, and the next scan finds them again",
        action: VerbAction::Command(|request, _| Ok(Command::ImageForget { name: image(request)?.name.clone() })),
    },
    Verb {
        name: "set",
        attributes: &["size", "users"],
        help: "name the users who may boot it (empty: everyone), or give the size of an upload with size=later",
        action: VerbAction::Command(set),
    },
    Verb {
        name: "prune",
        attributes: &[],
        help: "delete its replaced versions that no VM, snapshot or job needs; a VM keeps its previous one",
        action: VerbAction::Command(|request, _| Ok(Command::ImagePrune { name: image(request)?.name.clone() })),
    },
];

fn set(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    let missing = || Refusal::invalid("invalid set: give either users= or size=");
    if let Some(users) = attributes.parsed("users", names::parse)? {
        let name = image(request)?.name.clone();
        return attributes.text("size").map_or(Ok(Command::ImageSetUsers { name, users }), |_| Err(missing()));
    }
    let size_bytes = attributes.parsed("size", size::parse)?.ok_or_else(missing)?;
    Ok(Command::ImageSetSize { name: image(request)?.name.clone(), size_bytes })
}

fn wait(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    streams::one_line(request, mode, |state, id| match by_id(state, id) {
        None if is_finished_update(state, id) => Some("ready".to_owned()),
        None => Some(streams::DELETED.to_owned()),
        Some(image) if image.import.as_ref().is_some_and(Import::is_active) => None,
        Some(image) => Some(image.state_name().to_owned()),
    })
}

fn creation_outcome(state: &State, id: u64) -> Option<Result<(), Refusal>> {
    let import = match by_id(state, id).and_then(|image| image.import.as_ref()) {
        Some(import) => import,
        None if is_finished_update(state, id) => return Some(Ok(())),
        None => return Some(Err(Refusal::not_found("the image was deleted first"))),
    };
    match &import.status {
        ImportStatus::Failed { reason } => Some(Err(Refusal::fault(reason.to_string()))),
        ImportStatus::Ready | ImportStatus::Absent => Some(Ok(())),
        // The reader of the reply has yet to write the data.
        _ if import.request.source == ImageSource::Upload => Some(Ok(())),
        ImportStatus::Pending | ImportStatus::Running => None,
    }
}

/// An update is removed once it has taken the image's place.
fn is_finished_update(state: &State, id: u64) -> bool {
    state.images.iter().any(|image| image.updated_from == Some(ImageId(id)))
}

/// None until an import has detected it.
fn format(image: &Image) -> Option<String> {
    match image.import {
        None => Some("kernel".to_owned()),
        Some(_) if image.is_absent() => Some(DiskFormat::Oci.to_string()),
        Some(_) => image.disk.as_ref().map(|disk| disk.format.to_string()),
    }
}

fn image<'a>(request: &'a RequestContext<'_>) -> Result<&'a Image, Refusal> {
    by_id(request.state, request.object).ok_or_else(blixard_fs_tree::gone)
}

fn node_names<'a>(state: &State, nodes: impl Iterator<Item = &'a NodeId>) -> Vec<String> {
    nodes.filter_map(|id| state.nodes.get(*id)).map(|node| node.name.clone()).collect()
}

fn view(request: &RequestContext<'_>, image: &Image) -> view::Image {
    let state = request.state;
    let disk = image.disk.as_ref();
    let progress = request.server.image_store().and_then(|store| store.progress(image));
    let mut view = build!(view::Image {
        id: image.id.0,
        name: image.name.clone(),
        size: image.size_bytes,
        sha256: non_empty(&image.sha256),
        nodes: node_names(state, image.nodes.iter()),
        other_files: node_names(state, image.mismatched.keys()),
        damaged: node_names(state, image.damaged.iter()),
        created: rfc3339(image.created.millis()),
        changed: rfc3339(image.changed.millis()),
        state: image.state_name().into(),
        error: owned(image.failure()),
        format: format(image),
        virtual_size: disk.map(|disk| disk.virtual_bytes),
        firmware: disk.filter(|_| !image.is_container()).map(|disk| disk.firmware.to_string()),
        users: image.users.to_vec(),
        replaced_by: image.replaced_by.clone(),
        received: progress.map(|progress| progress.received_bytes),
        total: progress.and_then(|progress| progress.total_bytes),
    });
    if let Some(container) = &image.container {
        view.digest = Some(container.digest.clone());
        view.command = non_empty(&container.command);
        view.ports = container.ports.to_vec();
        view.volumes = container.volumes.to_vec();
        view.health_check = word_list(&container.health_check);
    }
    if let Some(import) = &image.import {
        view.owner = Some(import.owner.clone());
        view.source = Some(if image.is_absent() { "backup".to_owned() } else { import.request.source.to_string() });
        view.importing_on = import.is_active().then(|| cell(state.nodes.get(import.node).map(|node| &node.name)));
    }
    view
}

/// Adds what `list` does not show, and is slow to find.
fn whole_view(request: &RequestContext<'_>) -> Result<view::Image, Refusal> {
    let image = image(request)?;
    let mut view = view(request, image);
    if image.replaced_by.is_some() {
        view.kept_because = owned(request.state.reason_to_keep_image(&image.name));
    }
    Ok(view)
}

fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let view = whole_view(request)?;
    let text = KeyValues::new()
        .line("id", view.id)
        .line("name", view.name)
        .line("size", size::print(view.size))
        .line("sha256", view.sha256.unwrap_or_default())
        .line("nodes", view.nodes.join(","))
        .optional_line("other-files", comma_list::print_any(&view.other_files))
        .optional_line("damaged", comma_list::print_any(&view.damaged))
        .line("created", view.created)
        .line("changed", view.changed)
        .line("state", view.state)
        .optional_line("error", view.error)
        .optional_line("format", view.format)
        .optional_line("virtual-size", view.virtual_size.map(size::print))
        .optional_line("firmware", view.firmware)
        .optional_line("digest", view.digest)
        .optional_line("command", view.command)
        .optional_line("ports", comma_list::print_any(&view.ports))
        .optional_line("volumes", comma_list::print_any(&view.volumes))
        .optional_line("health-check", view.health_check)
        .optional_line("owner", view.owner)
        .optional_line("users", comma_list::print_any(&view.users))
        .optional_line("source", view.source)
        .optional_line("replaced-by", view.replaced_by)
        .optional_line("kept-because", view.kept_because)
        .optional_line("importing-on", view.importing_on)
        .optional_line("received", view.received)
        .optional_line("total", view.total);
    Ok(text.print())
}

fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "id", "size", "nodes", "sha256", "state", "format", "owner"]);
    for image in request.state.images.iter() {
        let view = view(request, image);
        table.row([
            view.name,
            view.id.to_string(),
            size::print(view.size),
            view.nodes.join(","),
            cell(view.sha256),
            view.state.to_string(),
            cell(view.format),
            cell(view.owner),
        ]);
    }
    Ok(table.print())
}

fn one_json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(json::print_escaped(&whole_view(request)?))
}
