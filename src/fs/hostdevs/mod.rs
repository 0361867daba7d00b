//! `/hostdevs`: the USB and PCI devices of the nodes that VMs can be given.

pub(crate) mod attrs;
pub(crate) mod render;

use crate::access::privacy::Readers;
use crate::core::facts::KindFacts;
use crate::core::json;
use crate::core::qid::kind;
use crate::core::table::{CallFile, CloneFile, FileContent, FileDef, KindTable, ObjectMeta, RequestContext};
use crate::core::verbs::{Verb, VerbAction};
use blixard_engine_state::hostdev::{Bus, HostdevVerb};
use blixard_engine_state::{Command, ObjectKind, Permission};
use blixard_fs_tree::Behaviour;
use blixard_text::Refusal;

static FILES: &[FileDef] = &[
    FileDef {
        number: 1,
        name: "new",
        content: FileContent::New(&CloneFile {
            right: Permission::Administer,
            command: attrs::new,
            usage: attrs::usage,
        }),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ANYONE,
        help: "write attributes to name a node's USB or PCI device",
    },
    FileDef {
        number: 2,
        name: "list",
        content: FileContent::Live(render::list),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS,
        help: "one line per hostdev",
    },
    FileDef {
        number: 3,
        name: "json",
        content: FileContent::Live(|request| json::array(request, &KIND, render::json)),
        behaviour: Behaviour::JSON,
        readers: Readers::USERS,
        help: "the same as a JSON array",
    },
];

static OBJECT_FILES: &[FileDef] = &[
    FileDef {
        number: 1,
        name: "ctl",
        content: FileContent::Ctl(VERBS),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ANYONE,
        help: "control verbs; read it to list them",
    },
    FileDef {
        number: 2,
        name: "status",
        content: FileContent::Live(render::status),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS,
        help: "its users, its VMs and its device on each node, as `key value` lines",
    },
    FileDef {
        number: 3,
        name: "json",
        content: FileContent::Live(render::json),
        behaviour: Behaviour::JSON,
        readers: Readers::USERS,
        help: "its status as a JSON object",
    },
    CALL.numbered(4),
];

/// A mistyped USB id is accepted, because the device may be unplugged. So every reply has the risks.
static CALL: CallFile = CallFile { repeats_risks: |_, _| true, ..CallFile::of(VERBS) };

pub(crate) static KIND: KindTable = KindTable {
    number: kind::HOSTDEVS,
    name: "hostdevs",
    facts: KindFacts { attributes: Some(attrs::docs), keywords: &[("bus", Bus::WORDS)], ..KindFacts::of("hostdev") },
    parent: None,
    files: FILES,
    object_files: OBJECT_FILES,
    subdirectories: &[],
    numbered: false,
    find: |state, name| state.hostdevs.named(name).map(|hostdev| hostdev.number),
    object: |state, number| {
        let hostdev = state.hostdevs.get(number)?;
        Some(ObjectMeta {
            name: Some(hostdev.name.to_string()),
            owner: None,
            changed: hostdev.changed,
            changed_seq: hostdev.changed_seq,
        })
    },
    after: |state, after| {
        let later = state.hostdevs.iter().filter(move |hostdev| hostdev.number > after);
        Box::new(later.map(|hostdev| (hostdev.number, Some(&*hostdev.name))))
    },
    linked_after: |_, _| Box::new(std::iter::empty()),
    entity: ObjectKind::Hostdev,
    delete: |state, number| {
        Some(Command::Hostdev { name: state.hostdevs.get(number)?.name.to_string(), verb: HostdevVerb::Delete })
    },
};

static VERBS: &[Verb] = &[
    Verb {
        name: "add",
        attributes: &["node", "usb", "serial", "port", "pci"],
        help: "give it a device on a further node, or replace the one that it has there",
        action: VerbAction::Command(|request, line| verb(request, HostdevVerb::Add(attrs::device(line)?))),
    },
    Verb {
        name: "set",
        attributes: &["users"],
        help: "change who may give it to a VM; VMs that have it keep it",
        action: VerbAction::Command(|request, line| verb(request, attrs::set(line)?)),
    },
    Verb {
        name: "delete",
        attributes: &[],
        help: "delete the hostdev; fails while a VM has it",
        action: VerbAction::Command(|request, _| verb(request, HostdevVerb::Delete)),
    },
    Verb {
        name: "remove",
        attributes: &["node"],
        help: "take away its device on one node; fails while a VM needs that",
        action: VerbAction::Command(|request, line| verb(request, HostdevVerb::Remove { node: attrs::node(line)? })),
    },
];

fn verb(request: &RequestContext<'_>, verb: HostdevVerb) -> Result<Command, Refusal> {
    Ok(Command::Hostdev { name: render::hostdev(request)?.name.to_string(), verb })
}
