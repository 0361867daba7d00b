//! The table of VM attributes.

use super::file::FILES_MAX;
use super::service::AFTER_MAX;
use super::serving::{Hosts, IDLE_MS, Origins, Ports};
use super::syntax::{
    CpuModel, DurationOrWord, HardwareVersion, HealthChecks, HostHeader, INTERVALS, MacAddress, NameList, Note,
    PortForwards, SshKeys, Uuid, ZERO_IS_OFF,
};
use super::{
    BANDWIDTH, CHECK_EVERY_MS, CHECK_GRACE_MS, CHECK_ROUNDS, CHECK_TIMEOUT_MS, CPUS, DISK_SIZE, GRACE_MS, HaPolicy,
    IOPS, MAX_LOSS_MS, MEMORY_BYTES, Os, RESTORE_AFTER_MS, RestartPolicy, SNAPSHOT_EVERY_MS, SNAPSHOT_KEEP,
    SpecChanges, UNIT_BYTES, VmSpec,
};
use crate::attr_table::syntax::{Address, Duration, Keyword, Name, Number, Repeated, Size, YesNo};
use crate::attr_table::{Attribute, Given, Heir, Optional, OrEmpty, Storage, bind, row};
use crate::hostdev::VM_HOSTDEVS_MAX;
use crate::job::spec::process::{DIRECTORY, Line, USER, Words};
use crate::job::spec::secrets::SecretList;
use crate::job::spec::syntax::Environment;
use crate::labels::{Label, Labels};
use crate::network::ALLOW_RULES_MAX;
use crate::rules::{
    RULES_CALLS, RULES_DISK_IMAGES, RULES_MIGRATION, RULES_MONITORING, RULES_RISKS, RULES_SHARING, RULES_SNAPSHOTS,
    RULES_VOLUME_LIFECYCLE, RULES_VOLUMES,
};
use crate::user::names::UserNames;
use crate::vm::constraints::{PRIORITY_MAX, PlacementPolicy};
use crate::vm::device::{ATTACHED_VOLUMES_MAX, BootOrder, DiskBus, Display, FURTHER_NICS_MAX, NicModel};
use crate::{DEFAULT_POOL, Firmware, OnUnhealthy, TreeAccess};

/// These run beside their source. A restored VM usually takes its place.
const SECOND_VMS: &[Heir] = &[Heir::Clone, Heir::Fork, Heir::Trial];
const COPIES: &[Heir] = &[Heir::Clone, Heir::Fork, Heir::Restore, Heir::Trial];
const TRIALS: &[Heir] = &[Heir::Trial];

/// A field that only `new` takes.
macro_rules! fixed {
    ($($field:ident).+, $syntax:expr) => {
        Storage::Fixed(bind!(VmSpec, $($field).+, $syntax))
    };
}

/// A field that `set` takes too. `Clearable` is an `Optional` string that `set` removes with an empty value; with
/// `OrEmpty` inside, `new` accepts the empty value too.
macro_rules! settable {
    ($($field:ident).+, Clearable($syntax:expr)) => {
        settable!(@ $($field).+, Optional($syntax), OrEmpty($syntax), |new| (!new.is_empty()).then(|| new.clone()))
    };
    ($($field:ident).+, Optional($syntax:expr)) => {
        settable!(@ $($field).+, Optional($syntax), $syntax, |new| Some(Clone::clone(new)))
    };
    ($($field:ident).+, $syntax:expr) => {
        settable!(@ $($field).+, $syntax, $syntax, |new| Clone::clone(new))
    };
    (@ $($field:ident).+, $in_spec:expr, $in_changes:expr, |$new:ident| $value:expr) => {
        Storage::<VmSpec, SpecChanges>::Settable {
            spec: bind!(VmSpec, $($field).+, $in_spec),
            change: bind!(SpecChanges, $($field).+, Given($in_changes)),
            apply: |spec, changes| {
                if let Some($new) = &changes.$($field).+ {
                    spec.$($field).+ = $value;
                }
            },
        }
    };
}

const fn service_row(
    name: &'static str,
    storage: Storage<VmSpec, SpecChanges>,
    help: &'static str,
) -> Attribute<VmSpec, SpecChanges> {
    row(name, storage, help).since(RULES_VOLUME_LIFECYCLE).at_next_start()
}

/// All attributes, in the order in which `spec` and the audit trail print them.
pub(super) const ROWS: &[Attribute<VmSpec, SpecChanges>] = &[
    row("name", Storage::External { form: "NAME", is_settable: true }, "letters a-z, digits, '.' and '-'; unique"),
    row("image", settable!(image, Name), "the image to boot; required").without_default().at_next_start(),
    row("cpus", settable!(cpus, Number(CPUS)), "virtual CPUs").at_next_start(),
    row(
        "memory",
        settable!(memory_bytes, Size { range: MEMORY_BYTES, unit: UNIT_BYTES }),
        "guest memory; in all sizes, G, GB and GiB alike are powers of 1,024",
    )
    .default_text("256M, or 1G with a disk or container image")
    .at_next_start(),
    row(
        "disk",
        settable!(disk_bytes, Optional(DISK_SIZE)),
        "the root disk of a disk image, or a data disk for a kernel image; it can only grow, as with set disk=+5G",
    )
    .default_text("the size of a disk image, else none")
    .at_next_start(),
    row("pool", fixed!(pool, Optional(Name)), "the name of its address pool")
        .default_text(DEFAULT_POOL)
        .binds_children(),
    row("ip", fixed!(ip, Optional(Address)), "an address in that pool")
        .default_text("the lowest free one")
        .dropped_by(SECOND_VMS),
    row("restart", settable!(restart, Keyword(RestartPolicy::WORDS)), "when to restart it after it exits")
        .dropped_by(TRIALS),
    row("grace", settable!(grace_ms, Duration(GRACE_MS)), "how long a stop waits for the guest").json_key("grace_ms"),
    row(
        "ha",
        settable!(ha, Keyword(HaPolicy::WORDS)),
        "if its node is lost: stay; restart elsewhere (not with a local disk); or restore its backup",
    )
    .at_next_start()
    .dropped_by(TRIALS),
    row(
        "node",
        settable!(constraints.node, Clearable(OrEmpty(Name))),
        "pin it to this node, so that it cannot migrate or fail over",
    )
    .binds_children(),
    row("arch", settable!(constraints.arch, Clearable(Label)), "run only on nodes of this architecture")
        .binds_children(),
    row("labels", settable!(constraints.labels, Labels), "run only on nodes that have all of these labels")
        .binds_children(),
    row(
        "affinity",
        settable!(constraints.affinity, Clearable(OrEmpty(Name))),
        "run on the same node as the other VMs with this affinity",
    )
    .dropped_by(TRIALS),
    row(
        "anti-affinity",
        settable!(constraints.anti_affinity, Clearable(OrEmpty(Name))),
        "never run on the same node as another VM with this anti-affinity",
    )
    .json_key("anti_affinity")
    .dropped_by(TRIALS),
    row("place", settable!(place, Keyword(PlacementPolicy::WORDS)), "how to choose among the eligible nodes"),
    row("priority", settable!(priority, Number(0..=PRIORITY_MAX)), "the order among VMs that wait for capacity")
        .binds_children(),
    row("firmware", settable!(firmware, Optional(Keyword(Firmware::WORDS))), "the firmware that boots a disk image")
        .since(RULES_DISK_IMAGES)
        .default_text("the image's")
        .at_next_start(),
    row("cdrom", settable!(cdrom, Clearable(Name)), "an ISO image to attach").since(RULES_DISK_IMAGES).at_next_start(),
    row("publish", settable!(publish, PortForwards), "forward a host port, or FIRST-LAST, to the guest")
        .since(RULES_DISK_IMAGES)
        .dropped_by(SECOND_VMS),
    row("ssh-key", settable!(ssh_keys, SshKeys), "an SSH key for the default user of a cloud image")
        .since(RULES_DISK_IMAGES)
        .json_key("ssh_keys"),
    row(
        "allow",
        settable!(allow, Repeated { form: "PORT[/udp][@NETWORK]", limit: ALLOW_RULES_MAX }),
        "keep an incoming port or range open, and close all that are not listed",
    )
    .since(RULES_SHARING)
    .binds_children(),
    row(
        "check",
        settable!(checks, HealthChecks),
        "a health check: tcp:PORT, http:PORT/PATH, exec:COMMAND, agent or image",
    )
    .since(RULES_MONITORING)
    .json_key("checks"),
    row("check-every", settable!(check_every_ms, Optional(Duration(CHECK_EVERY_MS))), "the interval between checks")
        .since(RULES_MONITORING)
        .default_text("10s")
        .json_key("check_every_ms"),
    row(
        "check-timeout",
        settable!(check_timeout_ms, Optional(Duration(CHECK_TIMEOUT_MS))),
        "the timeout of each check",
    )
    .since(RULES_MONITORING)
    .default_text("5s")
    .json_key("check_timeout_ms"),
    row(
        "check-grace",
        settable!(check_grace_ms, Optional(Duration(CHECK_GRACE_MS))),
        "how long a booting guest may fail",
    )
    .since(RULES_MONITORING)
    .default_text("2m")
    .json_key("check_grace_ms"),
    row(
        "check-rise",
        settable!(check_rise, Optional(Number(CHECK_ROUNDS))),
        "the passes in a row that make it healthy",
    )
    .since(RULES_MONITORING)
    .default_text("2")
    .json_key("check_rise"),
    row(
        "check-fall",
        settable!(check_fall, Optional(Number(CHECK_ROUNDS))),
        "the failures in a row that make it unhealthy",
    )
    .since(RULES_MONITORING)
    .default_text("3")
    .json_key("check_fall"),
    row(
        "on-unhealthy",
        settable!(on_unhealthy, Optional(Keyword(OnUnhealthy::WORDS))),
        "the action when it is unhealthy",
    )
    .since(RULES_MONITORING)
    .default_text("nothing")
    .json_key("on_unhealthy")
    .dropped_by(TRIALS),
    row(
        "snapshot-every",
        settable!(snapshot_every_ms, Optional(DurationOrWord(Duration(SNAPSHOT_EVERY_MS), INTERVALS))),
        "the interval between scheduled snapshots while it runs: at least 1m, or 0 for none; also hourly, daily or weekly",
    )
    .since(RULES_SNAPSHOTS)
    .default_text("0")
    .json_key("snapshot_every_ms")
    .dropped_by(TRIALS),
    row("snapshot-keep", settable!(snapshot_keep, Optional(Number(SNAPSHOT_KEEP))), "the scheduled snapshots to keep")
        .since(RULES_SNAPSHOTS)
        .default_text("7")
        .json_key("snapshot_keep"),
    row(
        "cpu-model",
        settable!(cpu_model, Clearable(CpuModel)),
        "a CPU model that a node's status lists, for migration among different hosts",
    )
    .since(RULES_MIGRATION)
    .default_text("the host's CPU")
    .json_key("cpu_model")
    .at_next_start(),
    row("protect", settable!(protect, Optional(YesNo)), "whether deleting the VM and replacing its disk are refused")
        .since(RULES_VOLUMES)
        .default_text("no")
        .dropped_by(SECOND_VMS),
    row("hardware", settable!(hardware, Optional(HardwareVersion)), "the version of its virtual hardware")
        .since(RULES_VOLUMES)
        .default_text("latest")
        .at_next_start(),
    row("mac", settable!(mac, Optional(MacAddress)), "its MAC address; it can be set while the VM is off")
        .since(RULES_VOLUMES)
        .default_text("a unique one")
        .dropped_by(SECOND_VMS),
    row("tags", settable!(tags, Labels), "words by which lists and commands select it")
        .since(RULES_VOLUMES)
        .dropped_by(&[Heir::GuestsFork, Heir::Trial]),
    row("users", settable!(users, UserNames), "other users who may start, stop, snapshot and enter it")
        .since(RULES_VOLUMES)
        .dropped_by(COPIES),
    row("note", settable!(note, Clearable(Note)), "a description of up to 1K, which every user can read")
        .since(RULES_VOLUMES),
    row("iops", settable!(iops, Optional(IOPS)), "the first disk's limit of operations per second, or 0 for none")
        .since(RULES_VOLUMES)
        .default_text("0")
        .binds_children(),
    row(
        "bandwidth",
        settable!(bandwidth, Optional(BANDWIDTH)),
        "the first disk's limit of bytes per second, or 0 for none",
    )
    .since(RULES_VOLUMES)
    .default_text("0")
    .binds_children(),
    row(
        "nic-bandwidth",
        settable!(nic_bandwidth, Optional(BANDWIDTH)),
        "the first NIC's limit of bytes per second each way, or 0 for none",
    )
    .since(RULES_VOLUMES)
    .default_text("0")
    .json_key("nic_bandwidth")
    .binds_children(),
    row(
        "nic",
        settable!(nics, Repeated { form: "NAME,pool=POOL", limit: FURTHER_NICS_MAX }),
        "a further NIC; it also takes ,ip= and ,bandwidth=",
    )
    .since(RULES_VOLUMES)
    .json_key("nics")
    .dropped_by(TRIALS),
    row(
        "egress",
        settable!(egress, Repeated { form: "none|HOST[:PORT]", limit: ALLOW_RULES_MAX }),
        "allow traffic to a name, *.NAME, VM.blixard:PORT, an address or a network; all that is not listed is blocked",
    )
    .since(RULES_VOLUMES)
    .binds_children()
    .dropped_by(TRIALS),
    row("display", settable!(display, Optional(Keyword(Display::WORDS))), "a screen, keyboard and pointer")
        .since(RULES_VOLUMES)
        .default_text("none")
        .at_next_start(),
    row("tpm", settable!(tpm, Optional(YesNo)), "whether it has a TPM 2.0")
        .since(RULES_VOLUMES)
        .default_text("no")
        .at_next_start(),
    row("secure-boot", settable!(secure_boot, Optional(YesNo)), "whether UEFI starts only signed programs")
        .since(RULES_VOLUMES)
        .default_text("no")
        .json_key("secure_boot")
        .at_next_start(),
    row("ejected", settable!(ejected, Optional(YesNo)), "whether image= is an ISO that it no longer needs")
        .since(RULES_VOLUMES)
        .default_text("no")
        .at_next_start(),
    row(
        "boot-order",
        settable!(boot_order, Optional(Keyword(BootOrder::WORDS))),
        "the order in which firmware tries its drives",
    )
    .since(RULES_VOLUMES)
    .default_text("disk,cdrom")
    .json_key("boot_order")
    .at_next_start(),
    row("disk-bus", settable!(disk_bus, Optional(Keyword(DiskBus::WORDS))), "the bus of its first disk")
        .since(RULES_VOLUMES)
        .default_text("virtio")
        .json_key("disk_bus")
        .at_next_start(),
    row("nic-model", settable!(nic_model, Optional(Keyword(NicModel::WORDS))), "the model of its NICs")
        .since(RULES_VOLUMES)
        .default_text("virtio")
        .json_key("nic_model")
        .at_next_start(),
    row("storage", fixed!(storage, Optional(Name)), "the storage of its first disk")
        .since(RULES_VOLUMES)
        .default_text("shared if a node has it, else local")
        .binds_children(),
    row(
        "expires",
        settable!(expires_ms, Optional(DurationOrWord(Duration(super::EXPIRES_MS), ZERO_IS_OFF))),
        "delete it and its disk this long from now, or with 0 never",
    )
    .since(RULES_VOLUMES)
    .default_text("0")
    .json_key("expires_ms")
    .dropped_by(COPIES),
    row(
        "expire-volumes",
        settable!(expire_volumes, Optional(YesNo)),
        "whether a fork's volumes are deleted with it; plans skip it if it expires",
    )
    .since(RULES_VOLUME_LIFECYCLE)
    .default_text("no")
    .json_key("expire_volumes")
    .dropped_by(COPIES),
    row("volume", fixed!(volumes, NameList(ATTACHED_VOLUMES_MAX)), "volumes to attach")
        .since(RULES_VOLUME_LIFECYCLE)
        .without_json(),
    service_row(
        "env",
        settable!(service.env, OrEmpty(Environment)),
        "NAME=VALUE for a container's command and for exec",
    )
    .private(),
    service_row(
        "secret",
        settable!(service.secrets, OrEmpty(SecretList)),
        "a secret's value in a variable, as for jobs; VARIABLE:NAME:/PATH[:MODE] puts its file there in a container",
    )
    .json_key("secrets")
    .dropped_by(&[Heir::NewOwner]),
    service_row(
        "cmd",
        settable!(service.cmd, Clearable(Line)),
        "a line for /bin/sh in place of a container's entry point",
    ),
    service_row(
        "argv",
        settable!(service.argv, OrEmpty(Words)),
        "the arguments of a container's entry point, one per line",
    ),
    service_row(
        "entrypoint",
        settable!(@ service.process.entry_point, Words, OrEmpty(Words), |new| new.clone()),
        "replaces a container image's entry point and command",
    ),
    service_row("user", settable!(service.process.user, USER), "replaces a container image's user"),
    service_row("workdir", settable!(service.process.dir, DIRECTORY), "replaces a container image's working directory"),
    service_row("pid1", settable!(service.pid1, Optional(YesNo)), "whether a container's entry point is PID 1")
        .default_text("yes for s6-overlay, else no"),
    service_row(
        "mount",
        settable!(service.mounts, Repeated { form: "VOLUME:/PATH[:ro]", limit: ATTACHED_VOLUMES_MAX }),
        "attach a volume and mount it in a container; a blank one gets ext4",
    )
    .json_key("mounts"),
    row("after", settable!(service.after, NameList(AFTER_MAX)), "VMs that start before it and stop after it")
        .since(RULES_VOLUME_LIFECYCLE)
        .dropped_by(TRIALS),
    row(
        "tree",
        settable!(tree, Optional(Keyword(TreeAccess::WORDS))),
        "what its guest may do in /n/blixard: manage itself, or also create VMs and jobs",
    )
    .since(RULES_VOLUME_LIFECYCLE)
    .default_text("none")
    .dropped_by(TRIALS),
    row(
        "http",
        settable!(serving.http, Ports),
        "the ports of its web servers, which get names in the cluster's domain",
    )
    .since(RULES_VOLUME_LIFECYCLE)
    .dropped_by(TRIALS),
    row("public", settable!(serving.public, Optional(YesNo)), "whether its names are open without a login")
        .since(RULES_VOLUME_LIFECYCLE)
        .default_text("no")
        .dropped_by(COPIES),
    row("host", settable!(serving.hosts, Hosts), "further DNS names for the first port of http=; admins only")
        .since(RULES_VOLUME_LIFECYCLE)
        .json_key("hosts")
        .dropped_by(COPIES),
    row(
        "idle",
        settable!(serving.idle_ms, Optional(DurationOrWord(Duration(IDLE_MS), ZERO_IS_OFF))),
        "sleep after this long without use: at least 10s, or 0 for never",
    )
    .since(RULES_VOLUME_LIFECYCLE)
    .default_text("0")
    .json_key("idle_ms")
    .dropped_by(TRIALS),
    row("reserve", settable!(serving.reserve, Optional(YesNo)), "whether its memory stays reserved while it sleeps")
        .since(RULES_VOLUME_LIFECYCLE)
        .default_text("yes"),
    row(
        "file",
        settable!(service.files, Repeated { form: "/PATH[:MODE]:=TEXT", limit: FILES_MAX }),
        "a file in a container; :USER[:GROUP] and :rw may follow the mode; :base64=DATA gives any bytes, 32K for all \
         together; :sha256=HASH names an upload of up to 256K, 1M for all together",
    )
    .since(RULES_CALLS)
    .json_key("files")
    .at_next_start()
    .private(),
    // Copies keep it, because a copy is private, and a listed origin needs a token that may use it.
    row("cors", settable!(serving.cors, Origins), "origins whose pages may call its names; private ones with a token")
        .since(RULES_CALLS)
        .dropped_by(TRIALS),
    row(
        "os",
        settable!(os, Optional(Keyword(Os::WORDS))),
        "windows adds Hyper-V features and a clock in local time; it sets the defaults firmware=uefi tpm=yes \
         display=vnc disk-bus=sata nic-model=e1000e grace=10m",
    )
    .since(RULES_CALLS)
    .default_text("linux")
    .at_next_start(),
    row("uuid", settable!(uuid, Clearable(Uuid)), "the UUID that its firmware reports, for an imported system")
        .since(RULES_CALLS)
        .default_text("a unique one")
        .at_next_start()
        .dropped_by(SECOND_VMS),
    row(
        "hostdev",
        settable!(hostdevs, NameList(VM_HOSTDEVS_MAX)),
        "the hostdevs, USB or PCI devices of its node, that it gets",
    )
    .since(RULES_CALLS)
    .json_key("hostdevs")
    .dropped_by(COPIES),
    row(
        "max-loss",
        settable!(max_loss_ms, Optional(Duration(MAX_LOSS_MS))),
        "the most that ha=restore may leave behind: the age of the backup when the node was lost",
    )
    .since(RULES_CALLS)
    .json_key("max_loss_ms")
    .dropped_by(TRIALS),
    row(
        "restore-after",
        settable!(restore_after_ms, Optional(Duration(RESTORE_AFTER_MS))),
        "how long ha=restore waits for a lost node; make it longer than a reboot",
    )
    .since(RULES_CALLS)
    .default_text("10m")
    .json_key("restore_after_ms")
    .dropped_by(TRIALS),
    row("check-host", settable!(check_host, Clearable(HostHeader)), "the Host header of its http: checks")
        .since(RULES_RISKS)
        .default_text("its address and the port")
        .json_key("check_host"),
    row(
        "fork",
        Storage::External { form: "VM/SNAPSHOT", is_settable: false },
        "in place of image=: start a running copy of a snapshot with memory",
    ),
    row(
        "id",
        Storage::External { form: "KEY", is_settable: false },
        "idempotency key; repeating the write within a day returns the first VM's number, even if it was deleted",
    ),
];
