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
use super::core::row;
use super::core::table::FileContent::{Blob, Export, Listing, Live, NodeLocal, Restricted, Stream, Text};
use super::core::table::{CallFile, CloneFile, FileDef, KindTable, ObjectMeta};
use super::core::{events, streams};
use super::usage;
use crate::core::facts::KindFacts;
use crate::denied;
use blixard_engine::local::vm_disks::FirmwareState;
use blixard_engine_state::{ActualState, DesiredState, HealthState, VmSpec};
use blixard_engine_state::{Command, Conditions, DiskKey, ObjectKind, Permission, VmId, VmVerb};
use blixard_fs_tree::Behaviour;
use verbs::{VERBS, wake_to_stop};

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::new(NEW_VM_FILE, &CLONE_FILE, "write attributes, read the new VM's number").and_guests(),
    row::list(2, Listing(&render::LIST), "one line per VM").behaves_as(Behaviour::LONG)
        .read_by(Readers::ANYONE.whole_for(Readers::USERS).and_guests()),
    row::json(3, Listing(&render::ALL_JSON), "all VMs as a JSON array").behaves_as(Behaviour::LONG_JSON)
        .read_by(Readers::ANYONE.whole_for(Readers::USERS).and_guests()),
    row::events(4, events::open_all_vms, "live events of all VMs; write from=SEQ to resume")
        .read_by(Readers::ANYONE.whole_for(Readers::USERS).and_guests()),
];

static CLONE_FILE: CloneFile = CloneFile {
    right: Permission::Create,
    command: |request, attrs, mode| {
        let is_fork = attrs.iter().any(|attr| attr.key == "fork");
        publish::checked(request, if is_fork { attrs::fork(request, attrs) } else { attrs::new(request, attrs, mode) }?)
    },
    usage: attrs::usage,
};

#[rustfmt::skip]
static OBJECT_FILES: &[FileDef] = &[
    row::ctl(1, VERBS).and_guests(),
    row::status(2, Text(render::status), "its state, node and other details, as `key value` lines")
        .read_by(Readers::ANYONE.whole_for(Readers::OWNER).and_guests()),
    row::file(3, "state", Text(render::state), Readers::ANYONE.and_guests(), "the actual state, one word"),
    row::file(4, "spec", Text(render::spec), Readers::USERS.whole_for(Readers::OWNER).and_guests(),
        "the VM's attributes, in the syntax of `new`").behaves_as(Behaviour::SPEC),
    row::json(5, Text(render::json), "spec and status as a JSON object")
        .read_by(Readers::USERS.whole_for(Readers::OWNER).and_guests()),
    row::events(6, events::open_vm, "its past events, then live ones")
        .read_by(Readers::ANYONE.whole_for(Readers::USERS).and_guests()),
    row::wait(7, streams::wait, "blocks until the VM has settled, then gives its state")
        .read_by(Readers::ANYONE.and_guests()),
    row::file(8, "console", Stream(console::open, Some(Permission::Use)), Readers::OWNER.and_ancestors(),
        "the serial console: read and write").behaves_as(Behaviour::CONSOLE),
    row::file(9, "log", NodeLocal(log::plain), Readers::OWNER.and_ancestors(), "the console's past output")
        .behaves_as(Behaviour::LOG),
    row::file(10, "why", Live(render::why), Readers::USERS,
        "explains its placement: why each node is or is not suitable"),
    row::file(11, "stats", Stream(stats::open, None), Readers::USERS.and_guests(),
        "its resource usage: CPU, memory, disk, network").behaves_as(Behaviour::SAMPLE),
    row::file(12, "ready", Stream(streams::ready, None), Readers::ANYONE.and_guests(),
        "blocks until the guest answers and cloud-init has finished").behaves_as(Behaviour::WAIT),
    row::file(13, "disk", Restricted(|request, mode| disk::open(request, DiskKey::Root(VmId(request.object)), mode)),
        Readers::OWNER, "its disk as a qcow2 file, to read or replace while it is off").behaves_as(Behaviour::DISK),
    row::file(14, "userdata", Blob(&userdata::USERDATA), Readers::OWNER.and_ancestors(),
        "cloud-init user data, #cloud-config or a script; saved at close").behaves_as(Behaviour::USERDATA),
    row::file(15, "ip", Text(ip::text), Readers::USERS.and_guests(), "its IP address"),
    row::file(23, "health", Text(health::text), Readers::USERS.whole_for(Readers::OWNER).and_guests(),
        "the state of its health checks, and their settings"),
    row::file(29, "efivars", Restricted(|request, mode| firmware_state::open(request, FirmwareState::UefiVars, mode)),
        Readers::OWNER, "its UEFI variable store; it can be replaced while the VM is off")
        .behaves_as(Behaviour::FIRMWARE),
    row::file(30, "usage", Stream(usage::open_vm, None), Readers::USERS.and_guests(),
        "its CPU, memory, disk and network usage over the last hour").behaves_as(Behaviour::SAMPLE),
    row::file(31, "save", Stream(backup::open_backup, Some(Permission::Control)), Readers::OWNER,
        "holds a backup's temporary snapshot while it is open"),
    row::file(32, "dial", Stream(exec::open_dial, Some(Permission::Use)), Readers::ANYONE.and_ancestors(),
        "write a port of the guest, read the number of a connected exec session"),
    row::file(33, "devices", Text(|request| Ok(devices::list(request.state, render::vm(request)?))),
        Readers::USERS.and_guests(), "one line per disk, NIC and drive"),
    row::file(34, "vnc", Stream(display::open_vnc, Some(Permission::Use)), Readers::OWNER,
        "a VNC connection to its display: read and write").behaves_as(Behaviour::DISPLAY),
    row::file(35, "screen", Stream(display::open_screen, None), Readers::OWNER, "its display as a PNG file")
        .behaves_as(Behaviour::SCREEN),
    row::file(36, "tpm", Restricted(|request, mode| firmware_state::open(request, FirmwareState::Tpm, mode)),
        Readers::OWNER, "the state of its TPM; it can be replaced while the VM is off").behaves_as(Behaviour::FIRMWARE),
    row::file(37, "lost", Export(lost::open_vm), Readers::OWNER,
        "looks for the files of its first disk; empty unless they are gone").behaves_as(Behaviour::LONG),
    row::file(38, "denied", Stream(denied::open_vm, None), Readers::OWNER.and_guests(), denied::HELP)
        .behaves_as(Behaviour::SAMPLE),
    row::file(39, "awake", Text(|_| Ok(String::new())), Readers::ANYONE.and_guests(),
        "the VM does not sleep while its guest has this file open; needs tree="),
    CALL.numbered(40).and_guests(),
    row::file(41, "timed-log", NodeLocal(log::timed), Readers::OWNER.and_ancestors(),
        "like log, with the time before each line").behaves_as(Behaviour::SHORT),
    row::file(42, "last-output", NodeLocal(log::last_output), Readers::OWNER.and_ancestors(),
        "the last lines of a container's entry point before it ended").behaves_as(Behaviour::SHORT),
    row::file(43, "requests", Stream(requests::open, None), Readers::OWNER,
        "the recent requests to its names, with the cause of each failure").behaves_as(Behaviour::SAMPLE),
    row::file(44, "healthy", Stream(streams::healthy, None), Readers::USERS,
        "blocks until its checks have a result; gives that, its state or `unchecked`").behaves_as(Behaviour::WAIT),
    row::file(45, "update-output", NodeLocal(log::update_output), Readers::OWNER,
        "the last lines of the version that has failed in its last update").behaves_as(Behaviour::SHORT),
    row::file(46, "files", Text(render::files), Readers::OWNER,
        "one line per file=, with its contents even if they were uploaded"),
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
