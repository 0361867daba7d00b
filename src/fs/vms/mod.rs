//! `/vms`: the virtual machines.

mod attrs;
mod console;
mod disk;
pub(super) mod exec;
mod ip;
mod publish;
mod render;
pub(super) mod userdata;

use super::core::table::{Asked, Content, File, Kind, Maker, Object};
use super::core::verbs::{Act, Attributes, Verb};
use super::core::{events, stats, streams};
use crate::engine::state::{Command, Conditions, Kind as Entity, Operation, VmId, VmVerb};
use crate::text::{Refusal, duration};

static FILES: &[File] = &[
    File { number: 1, name: "new", content: Content::New(&MAKER), help: "write attributes, read the new VM's number" },
    File { number: 2, name: "list", content: Content::All(&render::LIST), help: "one line a VM" },
    File { number: 3, name: "json", content: Content::All(&render::ALL_JSON), help: "all VMs as a JSON array" },
    File {
        number: 4,
        name: "events",
        content: Content::Stream(events::of_vms, Some(Operation::Read)),
        help: "live: one line an event of a VM",
    },
];

static MAKER: Maker = Maker {
    right: Operation::Create,
    command: |asked, attrs, how| publish::checked(asked, attrs::new(asked, attrs, how)?),
    usage: attrs::usage,
};

static OBJECT_FILES: &[File] = &[
    File { number: 1, name: "ctl", content: Content::Ctl(VERBS), help: "verbs; reading it shows them" },
    File { number: 2, name: "status", content: Content::Text(render::status), help: "key value lines" },
    File { number: 3, name: "state", content: Content::Text(render::state), help: "the actual state, one word" },
    File {
        number: 4,
        name: "spec",
        content: Content::Text(render::spec),
        help: "what was asked for, as `new` takes it",
    },
    File { number: 5, name: "json", content: Content::Text(render::json), help: "spec and status as a JSON object" },
    File {
        number: 6,
        name: "events",
        content: Content::Stream(events::of_vm, Some(Operation::Read)),
        help: "what has happened to it, then live",
    },
    File {
        number: 7,
        name: "wait",
        content: Content::Stream(streams::wait, None),
        help: "blocks until it has settled; then its state",
    },
    File {
        number: 8,
        name: "console",
        content: Content::Stream(console::open, Some(Operation::Control)),
        help: "the serial console: read and write",
    },
    File { number: 9, name: "log", content: Content::Owned(log), help: "the console's past output" },
    File {
        number: 10,
        name: "why",
        content: Content::Live(render::why),
        help: "why it is where it is, or nowhere: what each node has against it",
    },
    File {
        number: 11,
        name: "stats",
        content: Content::Stream(stats::of_vm, None),
        help: "what its machine has used: CPU, memory, disk, network",
    },
    File {
        number: 12,
        name: "ready",
        content: Content::Stream(streams::ready, None),
        help: "blocks until the guest answers and cloud-init has finished; then `ready`",
    },
    File {
        number: 13,
        name: "disk",
        content: Content::Kept(disk::open),
        help: "its disk as a qcow2 file, to read or replace while it is off",
    },
    File {
        number: 14,
        name: "userdata",
        content: Content::Kept(userdata::open),
        help: "cloud-init user data, #cloud-config or a script; saved at close",
    },
    File { number: 15, name: "ip", content: Content::Text(ip::text), help: "its address" },
];

pub(super) static KIND: Kind = Kind {
    number: 1,
    name: "vms",
    within: None,
    files: FILES,
    object_files: OBJECT_FILES,
    numbered: true,
    find: |state, name| state.vm_named(name).map(|vm| vm.id.0),
    object: |state, id| {
        let vm = state.vm(VmId(id))?;
        Some(Object {
            name: vm.name.as_deref().map(str::to_owned),
            owner: Some(vm.owner.to_string()),
            changed: vm.changed,
            changed_seq: vm.changed_seq,
        })
    },
    after: |state, after| Box::new(state.vms_after(VmId(after)).map(|vm| (vm.id.0, vm.name.as_deref()))),
    linked_after: |state, after| Box::new(state.named_vms_after(VmId(after)).map(|vm| (vm.id.0, vm.name.as_deref()))),
    entity: Entity::Vm,
    delete: |_, id| {
        let (vm, verb, conditions) = (VmId(id), VmVerb::Delete, Conditions::default());
        Some(Command::Vm { vm, verb, conditions })
    },
};

/// Attributes that every verb takes.
const CONDITIONS: &[&str] = &["version", "id"];

static VERBS: &[Verb] = &[
    Verb {
        name: "start",
        attributes: CONDITIONS,
        help: "let it run",
        act: Act::Command(|a, at| verb(a, at, VmVerb::Start)),
    },
    Verb {
        name: "stop",
        attributes: &["grace", "version", "id"],
        help: "ask the guest to power off; after the grace time it is ended",
        act: Act::Command(stop),
    },
    Verb {
        name: "kill",
        attributes: CONDITIONS,
        help: "end it at once",
        act: Act::Command(|a, at| verb(a, at, VmVerb::Kill)),
    },
    Verb {
        name: "restart",
        attributes: CONDITIONS,
        help: "stop it and start it again",
        act: Act::Command(|a, at| verb(a, at, VmVerb::Restart)),
    },
    Verb {
        name: "pause",
        attributes: CONDITIONS,
        help: "stop its CPUs",
        act: Act::Command(|a, at| verb(a, at, VmVerb::Pause)),
    },
    Verb {
        name: "resume",
        attributes: CONDITIONS,
        help: "let its CPUs run again",
        act: Act::Command(|a, at| verb(a, at, VmVerb::Resume)),
    },
    Verb {
        name: "delete",
        attributes: CONDITIONS,
        help: "remove it with its disk; not while it runs",
        act: Act::Command(|a, at| verb(a, at, VmVerb::Delete)),
    },
    Verb {
        name: "set",
        attributes: attrs::SETTABLE,
        help: "change attributes; image, cpus and memory take effect at the next start",
        act: Act::Command(|asked, attributes| {
            publish::checked(asked, verb(asked, attributes, attrs::set(attributes)?)?)
        }),
    },
    Verb {
        name: "address",
        attributes: &["pool", "ip", "version", "id"],
        help: "another address, of another pool if that is said; not while it runs",
        act: Act::Command(|asked, attributes| verb(asked, attributes, attrs::address_verb(attributes)?)),
    },
];

fn verb(asked: &Asked<'_>, attributes: &Attributes<'_>, verb: VmVerb) -> Result<Command, Refusal> {
    Ok(Command::Vm { vm: VmId(asked.object), verb, conditions: attributes.conditions()? })
}

fn stop(asked: &Asked<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    let grace_ms = attributes.parsed("grace", duration::parse)?;
    let most_ms = *crate::engine::state::vm::spec::GRACE_MS.end();
    if grace_ms.is_some_and(|ms| ms > most_ms) {
        return Err(Refusal::invalid(format!("invalid grace=: {} is the most", duration::print(most_ms))));
    }
    verb(asked, attributes, VmVerb::Stop { grace_ms })
}

fn log(asked: &Asked<'_>) -> Result<String, Refusal> {
    render::vm(asked)?;
    let log = asked.server.host().console_log(VmId(asked.object))?;
    Ok(String::from_utf8_lossy(&log).into_owned())
}
