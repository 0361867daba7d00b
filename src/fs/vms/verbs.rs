//! The verbs of `vms/ID/ctl` and `vms/ID/call`.

use super::attrs::{self, verb};
use super::{devices, migration, publish, snapshots};
use crate::core::table::RequestContext;
use crate::core::verbs::{Attributes, Verb, VerbAction};
use blixard_engine_state::{Command, UpdateOptions, VmVerb};
use blixard_text::{Attr, Refusal, duration, name, yes_no};

/// Attributes that every verb takes.
const CONDITIONS: &[&str] = &["version", "id"];

pub(super) static VERBS: &[Verb] = &[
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
            publish::checked(request, verb(request, attributes, attrs::set(attributes)?)?)
        }),
    },
    Verb {
        name: "unset",
        attributes: CONDITIONS,
        help: "give attributes the defaults of a new VM; name them after the verb, as in 'unset memory check'",
        action: VerbAction::WithNames(|request, attributes| {
            verb(request, attributes, attrs::unset(request, attributes)?)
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
        attributes: &["name", "memory", "origin", "version", "id", "note"],
        help: "take a snapshot of its disk and volumes, running or not; memory=yes adds its memory; note= describes it",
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
pub(super) fn wake_to_stop(line: &mut Vec<Attr>) {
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
