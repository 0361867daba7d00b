//! `/vms`: the virtual machines.

pub(super) mod attrs;
pub(super) mod backup;
pub(crate) mod chunks;
mod console;
mod devices;
pub(super) mod disk;
mod display;
pub(super) mod exec;
pub(crate) mod exposure;
pub(crate) mod firmware_state;
mod following;
mod health;
mod ip;
mod log;
pub(crate) mod lost;
mod migration;
pub(super) mod publish;
pub(crate) mod recovery;
mod render;
mod repeated_risks;
mod requests;
pub(crate) mod session_log;
mod snapshots;
mod stats;
pub(super) mod userdata;
mod verbs;
mod views;

use super::access::confinement::NEW_VM_FILE;
use super::access::privacy::Readers;
use super::core::qid::kind;
use super::core::table::{CallFile, CloneFile, FileContent, FileDef, KindTable, ObjectMeta};
use super::core::{events, streams};
use super::usage;
use crate::core::facts::KindFacts;
use crate::denied;
use blixard_engine::local::vm_disks::FirmwareState;
use blixard_engine_state::{ActualState, DesiredState, HealthState, VmSpec};
use blixard_engine_state::{Command, Conditions, DiskKey, ObjectKind, Permission, VmId, VmVerb};
use blixard_fs_tree::Behaviour;
use verbs::{VERBS, wake_to_stop};

static FILES: &[FileDef] = &[
    FileDef {
        number: NEW_VM_FILE,
        name: "new",
        content: FileContent::New(&CLONE_FILE),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ANYONE.and_guests(),
        help: "write attributes, read the new VM's number",
    },
    FileDef {
        number: 2,
        name: "list",
        content: FileContent::Listing(&render::LIST),
        behaviour: Behaviour::LONG,
        readers: Readers::ANYONE.whole_for(Readers::USERS).and_guests(),
        help: "one line per VM",
    },
    FileDef {
        number: 3,
        name: "json",
        content: FileContent::Listing(&render::ALL_JSON),
        behaviour: Behaviour::LONG_JSON,
        readers: Readers::ANYONE.whole_for(Readers::USERS).and_guests(),
        help: "all VMs as a JSON array",
    },
    FileDef {
        number: 4,
        name: "events",
        content: FileContent::Stream(events::open_all_vms, Some(Permission::Read)),
        behaviour: Behaviour::EVENTS,
        readers: Readers::ANYONE.whole_for(Readers::USERS).and_guests(),
        help: "live events of all VMs; write from=SEQ to resume",
    },
];

static CLONE_FILE: CloneFile = CloneFile {
    right: Permission::Create,
    command: |request, attrs, mode| {
        let is_fork = attrs.iter().any(|attr| attr.key == "fork");
        publish::checked(request, if is_fork { attrs::fork(request, attrs) } else { attrs::new(request, attrs, mode) }?)
    },
    usage: attrs::usage,
};

static OBJECT_FILES: &[FileDef] = &[
    FileDef {
        number: 1,
        name: "ctl",
        content: FileContent::Ctl(VERBS),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ANYONE.and_guests(),
        help: "control verbs; read it to list them",
    },
    FileDef {
        number: 2,
        name: "status",
        content: FileContent::Text(render::status),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ANYONE.whole_for(Readers::OWNER).and_guests(),
        help: "its state, node and other details, as `key value` lines",
    },
    FileDef {
        number: 3,
        name: "state",
        content: FileContent::Text(render::state),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ANYONE.and_guests(),
        help: "the actual state, one word",
    },
    FileDef {
        number: 4,
        name: "spec",
        content: FileContent::Text(render::spec),
        behaviour: Behaviour::SPEC,
        readers: Readers::USERS.whole_for(Readers::OWNER).and_guests(),
        help: "the VM's attributes, in the syntax of `new`",
    },
    FileDef {
        number: 5,
        name: "json",
        content: FileContent::Text(render::json),
        behaviour: Behaviour::JSON,
        readers: Readers::USERS.whole_for(Readers::OWNER).and_guests(),
        help: "spec and status as a JSON object",
    },
    FileDef {
        number: 6,
        name: "events",
        content: FileContent::Stream(events::open_vm, Some(Permission::Read)),
        behaviour: Behaviour::EVENTS,
        readers: Readers::ANYONE.whole_for(Readers::USERS).and_guests(),
        help: "its past events, then live ones",
    },
    FileDef {
        number: 7,
        name: "wait",
        content: FileContent::Stream(streams::wait, None),
        behaviour: Behaviour::WAIT,
        readers: Readers::ANYONE.and_guests(),
        help: "blocks until the VM has settled, then gives its state",
    },
    FileDef {
        number: 8,
        name: "console",
        content: FileContent::Stream(console::open, Some(Permission::Use)),
        behaviour: Behaviour::CONSOLE,
        readers: Readers::OWNER.and_ancestors(),
        help: "the serial console: read and write",
    },
    FileDef {
        number: 9,
        name: "log",
        content: FileContent::NodeLocal(log::plain),
        behaviour: Behaviour::LOG,
        readers: Readers::OWNER.and_ancestors(),
        help: "the console's past output",
    },
    FileDef {
        number: 10,
        name: "why",
        content: FileContent::Live(render::why),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS,
        help: "explains its placement: why each node is or is not suitable",
    },
    FileDef {
        number: 11,
        name: "stats",
        content: FileContent::Stream(stats::open, None),
        behaviour: Behaviour::SAMPLE,
        readers: Readers::USERS.and_guests(),
        help: "its resource usage: CPU, memory, disk, network",
    },
    FileDef {
        number: 12,
        name: "ready",
        content: FileContent::Stream(streams::ready, None),
        behaviour: Behaviour::WAIT,
        readers: Readers::ANYONE.and_guests(),
        help: "blocks until the guest answers and cloud-init has finished",
    },
    FileDef {
        number: 13,
        name: "disk",
        content: FileContent::Restricted(|request, mode| {
            disk::open(request, DiskKey::Root(VmId(request.object)), mode)
        }),
        behaviour: Behaviour::DISK,
        readers: Readers::OWNER,
        help: "its disk as a qcow2 file, to read or replace while it is off",
    },
    FileDef {
        number: 14,
        name: "userdata",
        content: FileContent::Blob(&userdata::USERDATA),
        behaviour: Behaviour::USERDATA,
        readers: Readers::OWNER.and_ancestors(),
        help: "cloud-init user data, #cloud-config or a script; saved at close",
    },
    FileDef {
        number: 15,
        name: "ip",
        content: FileContent::Text(ip::text),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS.and_guests(),
        help: "its IP address",
    },
    FileDef {
        number: 23,
        name: "health",
        content: FileContent::Text(health::text),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS.whole_for(Readers::OWNER).and_guests(),
        help: "the state of its health checks, and their settings",
    },
    FileDef {
        number: 29,
        name: "efivars",
        content: FileContent::Restricted(|request, mode| firmware_state::open(request, FirmwareState::UefiVars, mode)),
        behaviour: Behaviour::FIRMWARE,
        readers: Readers::OWNER,
        help: "its UEFI variable store; it can be replaced while the VM is off",
    },
    FileDef {
        number: 30,
        name: "usage",
        content: FileContent::Stream(usage::open_vm, None),
        behaviour: Behaviour::SAMPLE,
        readers: Readers::USERS.and_guests(),
        help: "its CPU, memory, disk and network usage over the last hour",
    },
    FileDef {
        number: 31,
        name: "save",
        content: FileContent::Stream(backup::open_backup, Some(Permission::Control)),
        behaviour: Behaviour::PLAIN,
        readers: Readers::OWNER,
        help: "holds a backup's temporary snapshot while it is open",
    },
    FileDef {
        number: 32,
        name: "dial",
        content: FileContent::Stream(exec::open_dial, Some(Permission::Use)),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ANYONE.and_ancestors(),
        help: "write a port of the guest, read the number of a connected exec session",
    },
    FileDef {
        number: 33,
        name: "devices",
        content: FileContent::Text(|request| Ok(devices::list(request.state, render::vm(request)?))),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS.and_guests(),
        help: "one line per disk, NIC and drive",
    },
    FileDef {
        number: 34,
        name: "vnc",
        content: FileContent::Stream(display::open_vnc, Some(Permission::Use)),
        behaviour: Behaviour::DISPLAY,
        readers: Readers::OWNER,
        help: "a VNC connection to its display: read and write",
    },
    FileDef {
        number: 35,
        name: "screen",
        content: FileContent::Stream(display::open_screen, None),
        behaviour: Behaviour::SCREEN,
        readers: Readers::OWNER,
        help: "its display as a PNG file",
    },
    FileDef {
        number: 36,
        name: "tpm",
        content: FileContent::Restricted(|request, mode| firmware_state::open(request, FirmwareState::Tpm, mode)),
        behaviour: Behaviour::FIRMWARE,
        readers: Readers::OWNER,
        help: "the state of its TPM; it can be replaced while the VM is off",
    },
    FileDef {
        number: 37,
        name: "lost",
        content: FileContent::Export(lost::open_vm),
        behaviour: Behaviour::LONG,
        readers: Readers::OWNER,
        help: "looks for the files of its first disk; empty unless they are gone",
    },
    FileDef {
        number: 38,
        name: "denied",
        content: FileContent::Stream(denied::open_vm, None),
        behaviour: Behaviour::SAMPLE,
        readers: Readers::OWNER.and_guests(),
        help: denied::HELP,
    },
    FileDef {
        number: 39,
        name: "awake",
        content: FileContent::Text(|_| Ok(String::new())),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ANYONE.and_guests(),
        help: "the VM does not sleep while its guest has this file open; needs tree=",
    },
    CALL.numbered(40).and_guests(),
    FileDef {
        number: 41,
        name: "timed-log",
        content: FileContent::NodeLocal(log::timed),
        behaviour: Behaviour::SHORT,
        readers: Readers::OWNER.and_ancestors(),
        help: "like log, with the time before each line",
    },
    FileDef {
        number: 42,
        name: "last-output",
        content: FileContent::NodeLocal(log::last_output),
        behaviour: Behaviour::SHORT,
        readers: Readers::OWNER.and_ancestors(),
        help: "the last lines of a container's entry point before it ended",
    },
    FileDef {
        number: 43,
        name: "requests",
        content: FileContent::Stream(requests::open, None),
        behaviour: Behaviour::SAMPLE,
        readers: Readers::OWNER,
        help: "the recent requests to its names, with the cause of each failure",
    },
    FileDef {
        number: 44,
        name: "healthy",
        content: FileContent::Stream(streams::healthy, None),
        behaviour: Behaviour::WAIT,
        readers: Readers::USERS,
        help: "blocks until its checks have a result; gives that, its state or `unchecked`",
    },
    FileDef {
        number: 45,
        name: "update-output",
        content: FileContent::NodeLocal(log::update_output),
        behaviour: Behaviour::SHORT,
        readers: Readers::OWNER,
        help: "the last lines of the version that has failed in its last update",
    },
    FileDef {
        number: 46,
        name: "files",
        content: FileContent::Text(render::files),
        behaviour: Behaviour::PLAIN,
        readers: Readers::OWNER,
        help: "one line per file=, with its contents even if they were uploaded",
    },
];

static CALL: CallFile =
    CallFile { add_defaults: wake_to_stop, repeats_risks: repeated_risks::are_due, ..CallFile::of(VERBS) };

pub(super) static KIND: KindTable = KindTable {
    number: kind::VMS,
    name: "vms",
    facts: KindFacts {
        attributes: Some(|| VmSpec::ATTRIBUTES.docs()),
        keywords: &[
            ("state", ActualState::WORDS),
            ("state", &["suspended", "asleep"]),
            ("desired", DesiredState::WORDS),
            ("health", HealthState::WORDS),
            ("service", &["preparing", "starting", "running", "restarting", "failed"]),
            ("recovery", &["waiting", "running", "failed", "done"]),
            ("node_lost", &["yes", "no"]),
            ("disk_missing", &["yes", "no"]),
            ("container", &["yes", "no"]),
        ],
        ..KindFacts::of("vm")
    },
    parent: None,
    files: FILES,
    object_files: OBJECT_FILES,
    subdirectories: &[&exec::DIRECTORY, &snapshots::DIRECTORY],
    numbered: true,
    find: |state, name| state.vms.named(name).map(|vm| vm.id.0),
    object: |state, id| {
        let vm = state.vms.get(VmId(id))?;
        Some(ObjectMeta {
            name: vm.name.as_deref().map(str::to_owned),
            owner: Some(vm.owner.to_string()),
            changed: vm.changed,
            changed_seq: views::changed_seq(state, vm),
        })
    },
    after: |state, after| Box::new(state.vms.after(VmId(after)).map(|vm| (vm.id.0, vm.name.as_deref()))),
    linked_after: |state, after| Box::new(state.vms.named_after(VmId(after)).map(|vm| (vm.id.0, vm.name.as_deref()))),
    entity: ObjectKind::Vm,
    delete: |_, id| {
        let (vm, verb, conditions) = (VmId(id), VmVerb::Delete, Conditions::default());
        Some(Command::Vm { vm, verb, conditions })
    },
};
