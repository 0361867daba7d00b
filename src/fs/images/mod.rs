//! `/images`: the images that VMs boot from.

pub(super) mod catalogue;
mod data;
mod new;

pub(super) use new::attribute_docs;

use super::access::privacy::Readers;
use super::core::qid::kind;
use super::core::streams;
use super::core::table::{FileContent, FileDef, KindTable, ObjectMeta, RequestContext};
use super::core::verbs::{Attributes, Verb, VerbAction};
use crate::core::facts::KindFacts;
use crate::core::json;
use blixard_engine_state::image::Import;
use blixard_engine_state::user::names;
use blixard_engine_state::{Command, Image, ImageId, NodeId, ObjectKind, State};
use blixard_fs_tree::{Handle, OpenMode};
use blixard_text::{Refusal, columns::Table, kv::KeyValues, size, time::rfc3339};
use std::sync::Arc;

static FILES: &[FileDef] = &[
    FileDef {
        number: 1,
        name: "list",
        content: FileContent::Text(list),
        readers: Readers::USERS,
        help: "one line per image",
    },
    FileDef {
        number: 2,
        name: "new",
        content: FileContent::New(&new::CLONE_FILE),
        readers: Readers::ANYONE,
        help: "write attributes to import a disk image",
    },
    FileDef {
        number: 3,
        name: "json",
        content: FileContent::Live(|request| json::array(request, &KIND, one_json)),
        readers: Readers::USERS,
        help: "all images as a JSON array",
    },
];

static OBJECT_FILES: &[FileDef] = &[
    FileDef {
        number: 1,
        name: "ctl",
        content: FileContent::Ctl(VERBS),
        readers: Readers::ANYONE,
        help: "control verbs; read it to list them",
    },
    FileDef {
        number: 2,
        name: "status",
        content: FileContent::Live(status),
        readers: Readers::ANYONE.whole_for(Readers::USERS),
        help: "its state, size and other details, as `key value` lines",
    },
    FileDef {
        number: 3,
        name: "data",
        content: FileContent::Blob(&data::DATA),
        readers: Readers::OWNER,
        help: "the file of an imported image; write it to upload, read it to export",
    },
    FileDef {
        number: 4,
        name: "wait",
        content: FileContent::Stream(wait, None),
        readers: Readers::ANYONE,
        help: "blocks until the import has ended, then gives `ready` or `failed`",
    },
    FileDef {
        number: 5,
        name: "json",
        content: FileContent::Live(one_json),
        readers: Readers::USERS,
        help: "its status as a JSON object",
    },
];

fn by_id(state: &State, id: u64) -> Option<&Image> {
    state.images.get(ImageId(id))
}

pub(super) static KIND: KindTable = KindTable {
    number: kind::IMAGES,
    name: "images",
    facts: KindFacts {
        attributes: Some(|| attribute_docs().into()),
        keywords: &[("state", &["ready", "importing", "failed"])],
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
        None => Some(streams::DELETED.to_owned()),
        Some(image) if image.import.as_ref().is_some_and(Import::is_active) => None,
        Some(image) => Some(image.state_name().to_owned()),
    })
}

/// None until an import has detected it.
fn format(image: &Image) -> Option<String> {
    match image.import {
        None => Some("kernel".to_owned()),
        Some(_) => image.disk.as_ref().map(|disk| disk.format.to_string()),
    }
}

fn image<'a>(request: &'a RequestContext<'_>) -> Result<&'a Image, Refusal> {
    by_id(request.state, request.object).ok_or_else(blixard_fs_tree::gone)
}

/// The comma-separated names of the nodes.
fn node_names<'a>(state: &State, nodes: impl Iterator<Item = &'a NodeId>) -> String {
    let names = nodes.filter_map(|id| state.nodes.get(*id)).map(|node| node.name.as_str());
    names.collect::<Vec<_>>().join(",")
}

fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let image = image(request)?;
    let (disk, import) = (image.disk.as_ref(), image.import.as_ref());
    let container = image.container.as_deref();
    let importer = import.filter(|import| import.is_active()).map(|import| &import.node);
    let progress = request.server.image_store().and_then(|store| store.progress(image));
    let text = KeyValues::new()
        .line("id", image.id)
        .line("name", &image.name)
        .line("size", size::print(image.size_bytes))
        .line("sha256", &image.sha256)
        .line("nodes", node_names(request.state, image.nodes.iter()))
        .optional_line(
            "other-files",
            Some(node_names(request.state, image.mismatched.keys())).filter(|names| !names.is_empty()),
        )
        .optional_line("damaged", (!image.damaged.is_empty()).then(|| node_names(request.state, image.damaged.iter())))
        .line("created", rfc3339(image.created.millis()))
        .line("changed", rfc3339(image.changed.millis()))
        .line("state", image.state_name())
        .optional_line("error", image.failure())
        .optional_line("format", format(image))
        .optional_line("virtual-size", disk.map(|disk| size::print(disk.virtual_bytes)))
        .optional_line("firmware", disk.filter(|_| !image.is_container()).map(|disk| disk.firmware))
        .optional_line("digest", container.map(|info| &info.digest))
        .optional_line("command", container.map(|info| &info.command).filter(|text| !text.is_empty()))
        .optional_line("ports", container.and_then(|info| joined(&info.ports, ",")))
        .optional_line("volumes", container.and_then(|info| joined(&info.volumes, ",")))
        .optional_line("health-check", container.and_then(|info| joined(&info.health_check, " ")))
        .optional_line("owner", import.map(|import| &import.owner))
        .optional_line("users", (!image.users.is_empty()).then(|| image.users.join(",")))
        .optional_line("source", import.map(|import| &import.request.source))
        .optional_line("importing-on", importer.map(|node| node_names(request.state, std::iter::once(node))))
        .optional_line("received", progress.map(|progress| progress.received_bytes))
        .optional_line("total", progress.and_then(|progress| progress.total_bytes));
    Ok(text.print())
}

fn joined(items: &[String], separator: &str) -> Option<String> {
    (!items.is_empty()).then(|| items.join(separator))
}

fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "id", "size", "nodes", "sha256", "state", "format", "owner"]);
    for image in request.state.images.iter() {
        table.row([
            image.name.clone(),
            image.id.to_string(),
            size::print(image.size_bytes),
            node_names(request.state, image.nodes.iter()),
            image.sha256.clone(),
            image.state_name().to_owned(),
            format(image).unwrap_or_default(),
            image.import.as_ref().map(|import| import.owner.clone()).unwrap_or_default(),
        ]);
    }
    Ok(table.print())
}

fn one_json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let types = json::Types {
        strings: "format owner error",
        numbers: "id size virtual-size received total",
        lists: "nodes other-files damaged users ports volumes",
        ..json::Types::default()
    };
    Ok(types.print(&status(request)?))
}
