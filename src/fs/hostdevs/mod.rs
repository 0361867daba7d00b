//! `/hostdevs`: the USB and PCI devices of the nodes that VMs can be given.

pub(crate) mod attrs;
pub(crate) mod render;

use crate::core::facts::KindFacts;
use crate::core::json;
use crate::core::qid::kind;
use crate::core::row;
use crate::core::table::FileContent::Live;
use crate::core::table::{CallFile, CloneFile, FileDef, KindTable, ObjectMeta, RequestContext};
use crate::core::verbs::{Verb, VerbAction};
use blixard_engine_state::hostdev::{Bus, HostdevVerb};
use blixard_engine_state::{Command, ObjectKind, Permission};
use blixard_text::Refusal;

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::new(1, &CloneFile { right: Permission::Administer, command: attrs::new, usage: attrs::usage },
        "write attributes to name a node's USB or PCI device"),
    row::list(2, Live(render::list), "one line per hostdev"),
    row::json(3, Live(|request| json::array(request, &KIND, render::json)), "the same as a JSON array"),
];

#[rustfmt::skip]
static OBJECT_FILES: &[FileDef] = &[
    row::ctl(1, VERBS),
    row::status(2, Live(render::status), "its users, its VMs and its device on each node, as `key value` lines"),
    row::json(3, Live(render::json), "its status as a JSON object"),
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
