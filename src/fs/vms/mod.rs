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
mod views;

use super::access::confinement::NEW_VM_FILE;
use super::access::privacy::Readers;
use super::core::qid::kind;
use super::core::table::{CallFile, CloneFile, FileContent, FileDef, KindTable, ObjectMeta, RequestContext};
use super::core::verbs::{Attributes, Verb, VerbAction};
use super::core::{events, streams};
use super::usage;
use crate::core::facts::KindFacts;
use crate::denied;
use blixard_engine::local::vm_disks::FirmwareState;
use blixard_engine_state::{ActualState, DesiredState, HealthState, VmSpec};
use blixard_engine_state::{Command, Conditions, DiskKey, ObjectKind, Permission, UpdateOptions, VmId, VmVerb};
use blixard_fs_tree::Behaviour;
use blixard_text::{Attr, Refusal, duration, name, yes_no};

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

/// Attributes that every verb takes.
const CONDITIONS: &[&str] = &["version", "id"];

static VERBS: &[Verb] = &[
    Verb {
        name: "start",
        attributes: CONDITIONS,
        help: "start the VM",
        action: VerbAction::Command(|request, attributes| verb(request, attributes, VmVerb::Start)),
    },
    Verb {
        name: "stop",
        attributes: &["grace", "version", "id", "wake"],
        help: "ask the guest to power off; kill it after the grace period; without wake=yes, a sleeping VM is suspended",
        action: VerbAction::Command(stop),
    },
    Verb {
        name: "kill",
        attributes: CONDITIONS,
        help: "stop it immediately, without asking the guest; a suspended VM loses its memory",
        action: VerbAction::Command(|request, attributes| verb(request, attributes, VmVerb::Kill)),
    },
    Verb {
        name: "restart",
        attributes: CONDITIONS,
        help: "stop it and start it again",
        action: VerbAction::Command(|request, attributes| verb(request, attributes, VmVerb::Restart)),
    },
    Verb {
        name: "pause",
        attributes: CONDITIONS,
        help: "stop its CPUs; it keeps its memory",
        action: VerbAction::Command(|request, attributes| verb(request, attributes, VmVerb::Pause)),
    },
    Verb {
        name: "suspend",
        attributes: CONDITIONS,
        help: "save its memory beside its disk, and end its process",
        action: VerbAction::Command(|request, attributes| verb(request, attributes, VmVerb::Suspend)),
    },
    Verb {
        name: "resume",
        attributes: CONDITIONS,
        help: "continue after a pause or a suspend",
        action: VerbAction::Command(|request, attributes| verb(request, attributes, VmVerb::Resume)),
    },
    Verb {
        name: "delete",
        attributes: &["version", "id", "volumes", "force"],
        help: "remove the VM and its disk, and with volumes=yes its volumes; a running one needs force=yes",
        action: VerbAction::Command(delete),
    },
    Verb {
        name: "set",
        attributes: attrs::SETTABLE,
        help: "change attributes; image, cpus and memory take effect at the next start; a list also takes += and -=; \
               owner= is for admins",
        action: VerbAction::WithLists(|request, attributes| {
            publish::checked(request, verb(request, attributes, attrs::set(request, attributes)?)?)
        }),
    },
    Verb {
        name: "update",
        attributes: &["image", "rollback", "settings", "protected", "snapshot", "version", "id"],
        help: "snapshot a container's VM, restart it with the newest version of its image or with image=, and wait \
               for its checks; rollback=yes goes back if they fail; settings=yes also does that for pending settings \
               alone; protected=yes permits it despite protect=yes; snapshot= names VMs of after= to snapshot too",
        action: VerbAction::Command(update),
    },
    Verb {
        name: "rollback",
        attributes: &["version", "id"],
        help: "snapshot a container's VM, and return it to the image, boot settings and data from before its update",
        action: VerbAction::Command(|request, attributes| verb(request, attributes, VmVerb::Rollback)),
    },
    Verb {
        name: "address",
        attributes: &["pool", "ip", "version", "id"],
        help: "assign a different address, optionally from another pool; fails while it is running",
        action: VerbAction::Command(|request, attributes| verb(request, attributes, attrs::address_verb(attributes)?)),
    },
    Verb {
        name: "snapshot",
        attributes: &["name", "memory", "origin", "version", "id"],
        help: "take a snapshot of its disk and volumes, running or not; memory=yes adds its memory",
        action: VerbAction::Command(snapshots::take),
    },
    Verb {
        name: "revert",
        attributes: &["name", "with-image", "version", "id"],
        help: "give its disk the contents of a snapshot; a running VM is killed and started again",
        action: VerbAction::Command(snapshots::revert),
    },
    Verb {
        name: "remove-snapshot",
        attributes: &["name", "version", "id"],
        help: "merge a snapshot away, like rmdir snapshots/NAME",
        action: VerbAction::Command(snapshots::remove),
    },
    Verb {
        name: "clone",
        attributes: &["snapshot", "name", "with-image", "version", "id"],
        help: "create a stopped VM called name= whose disk is a copy of this one, or of snapshot=; with-image=yes \
               takes the snapshot's container image",
        action: VerbAction::Command(snapshots::clone),
    },
    Verb {
        name: "fork",
        attributes: attrs::FORK_VERB,
        help: "create a running VM from a snapshot with memory; the other attributes are the new VM's",
        action: VerbAction::Command(|request, attributes| {
            publish::checked(request, attrs::fork_verb(request, attributes)?)
        }),
    },
    Verb {
        name: "migrate",
        attributes: &["node", "bandwidth", "version", "id"],
        help: "move it to another node, running or stopped; bandwidth= limits the bytes per second",
        action: VerbAction::Command(|request, attributes| verb(request, attributes, migration::verb(attributes)?)),
    },
    Verb {
        name: "migrate-cancel",
        attributes: CONDITIONS,
        help: "cancel its migration; it stays on its node",
        action: VerbAction::Command(|request, attributes| verb(request, attributes, VmVerb::MigrateCancel)),
    },
    Verb {
        name: "move",
        attributes: &["storage", "volume", "version", "id"],
        help: "move its first disk, or an attached volume, to another storage, running or stopped",
        action: VerbAction::Command(|request, attributes| verb(request, attributes, migration::move_verb(attributes)?)),
    },
    Verb {
        name: "blank-disk",
        attributes: CONDITIONS,
        help: "give up its missing disk; the next start creates a new one",
        action: VerbAction::Command(|request, attributes| verb(request, attributes, VmVerb::BlankDisk)),
    },
    Verb {
        name: "await-share",
        attributes: &["path", "version", "id"],
        help: "a container's service starts only once a share is mounted at path=; 'blixard share --keep' sends this",
        action: VerbAction::Command(|request, attributes| {
            verb(request, attributes, VmVerb::AwaitShare { path: share_path(attributes)? })
        }),
    },
    Verb {
        name: "forget-share",
        attributes: &["path", "version", "id"],
        help: "let its services start without the share at path=, now or at its next boot",
        action: VerbAction::Command(|request, attributes| {
            verb(request, attributes, VmVerb::ForgetShare { path: share_path(attributes)? })
        }),
    },
    Verb {
        name: "undo-recovery",
        attributes: &["kept", "version", "id"],
        help: "return a stopped VM to its kept disks, and keep those that it has now",
        action: VerbAction::Command(|request, attributes| {
            verb(request, attributes, VmVerb::UndoRecovery { kept: attributes.parsed("kept", attrs::parse_name)? })
        }),
    },
    Verb {
        name: "attach",
        attributes: &["volume", "serial", "version", "id"],
        help: "give it a volume; the guest sees serial=, by default the volume's name",
        action: VerbAction::Command(|request, line| verb(request, line, VmVerb::Device(devices::attach(line)?))),
    },
    Verb {
        name: "detach",
        attributes: &["volume", "force", "version", "id"],
        help: "take a volume away; without force=yes, this fails while the guest has it mounted",
        action: VerbAction::Command(|request, line| verb(request, line, VmVerb::Device(devices::detach(line)?))),
    },
    Verb {
        name: "add-nic",
        attributes: &["name", "pool", "ip", "bandwidth", "version", "id"],
        help: "give it a further NIC, in another pool",
        action: VerbAction::Command(|request, line| verb(request, line, VmVerb::Device(devices::add_nic(line)?))),
    },
    Verb {
        name: "remove-nic",
        attributes: &["name", "version", "id"],
        help: "take a further NIC away",
        action: VerbAction::Command(|request, line| verb(request, line, VmVerb::Device(devices::remove_nic(line)?))),
    },
    Verb {
        name: "set-nic",
        attributes: &["name", "bandwidth", "version", "id"],
        help: "limit a NIC's bytes per second, or with 0 lift the limit; the first is called net",
        action: VerbAction::Command(|request, line| verb(request, line, VmVerb::Device(devices::set_nic(line)?))),
    },
    Verb {
        name: "eject",
        attributes: &["image", "version", "id"],
        help: "empty its CD-ROM drives, or the one that has image=",
        action: VerbAction::Command(|request, line| verb(request, line, VmVerb::Device(devices::eject(line)?))),
    },
    Verb {
        name: "insert",
        attributes: &["image", "version", "id"],
        help: "put an ISO into its CD-ROM drive",
        action: VerbAction::Command(|request, line| verb(request, line, VmVerb::Device(devices::insert(line)?))),
    },
];

fn share_path(attributes: &Attributes<'_>) -> Result<String, Refusal> {
    let path = attributes.parsed("path", blixard_engine_state::vm::shares::parse_mount_point)?;
    path.ok_or_else(|| Refusal::invalid("invalid verb: give the share's directory in the guest, as in path=/app"))
}

fn verb(request: &RequestContext<'_>, attributes: &Attributes<'_>, verb: VmVerb) -> Result<Command, Refusal> {
    Ok(Command::Vm { vm: VmId(request.object), verb, conditions: attributes.conditions()? })
}

fn stop(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    let grace_ms = attributes.parsed("grace", duration::parse)?;
    let max_ms = *blixard_engine_state::vm::spec::GRACE_MS.end();
    if grace_ms.is_some_and(|ms| ms > max_ms) {
        return Err(Refusal::invalid(format!("invalid grace=: the limit is {}", duration::print(max_ms))));
    }
    match attributes.parsed("wake", yes_no::parse)? {
        Some(true) => verb(request, attributes, VmVerb::ShutDown { grace_ms }),
        Some(false) | None => verb(request, attributes, VmVerb::Stop { grace_ms }),
    }
}

fn update(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    let image = attributes.parsed("image", |text| name::check(text).map(|()| text.to_owned()))?;
    let rollback = attributes.parsed("rollback", yes_no::parse)?.unwrap_or_default();
    let names = attributes.text("snapshot").unwrap_or_default().split(',').filter(|name| !name.is_empty());
    let options = UpdateOptions {
        takes_settings: attributes.parsed("settings", yes_no::parse)?.unwrap_or_default(),
        permits_protected: attributes.parsed("protected", yes_no::parse)?.unwrap_or_default(),
        snapshots_of: names.map(str::to_owned).collect(),
    };
    verb(request, attributes, VmVerb::Update { image, rollback, options })
}

/// In `call`, `stop` means `stop wake=yes`.
fn wake_to_stop(line: &mut Vec<Attr>) {
    if line.first().is_some_and(|verb| verb.key == "stop") && line.iter().all(|attr| attr.key != "wake") {
        line.push(Attr { key: "wake".to_owned(), value: Some("yes".to_owned()), secret: false, column: 0 });
    }
}

fn delete(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    let with_volumes = attributes.parsed("volumes", yes_no::parse)?.unwrap_or_default();
    if attributes.parsed("force", yes_no::parse)? == Some(true) {
        return verb(request, attributes, VmVerb::ForceDelete { with_volumes });
    }
    verb(request, attributes, if with_volumes { VmVerb::DeleteWithVolumes } else { VmVerb::Delete })
}
