//! What a form must know beyond the attribute tables: the attributes of verbs, and where their values come from.

/// Describes an attribute of some verbs. For `new` and `set`, it adds to the row of the kind's attribute table.
#[derive(Clone, Copy)]
pub(super) struct Field {
    /// With spaces between them.
    verbs: &'static str,
    name: &'static str,
    pub(super) form: Option<&'static str>,
    pub(super) help: Option<&'static str>,
    /// The objects that it can name. docs/internals/interfaces.md lists these words.
    pub(super) choices: Option<&'static str>,
    pub(super) is_required: bool,
}

const fn field(verbs: &'static str, name: &'static str) -> Field {
    Field { verbs, name, form: None, help: None, choices: None, is_required: false }
}

impl Field {
    pub(super) fn find(kind: &str, verb: &str, name: &str) -> Field {
        let rows = match kind {
            "vms" => VMS,
            "jobs" => JOBS,
            "nodes" => NODES,
            "images" => IMAGES,
            "users" => USERS,
            "volumes" => VOLUMES,
            "backups" => PLANS,
            "hostdevs" => HOSTDEVS,
            "secrets" => SECRETS,
            _ => &[],
        };
        let own = rows.iter().find(|row| row.name == name && row.verbs.split(' ').any(|listed| listed == verb));
        own.copied().unwrap_or(field("", ""))
    }

    const fn form(self, form: &'static str) -> Field {
        Field { form: Some(form), ..self }
    }

    const fn help(self, help: &'static str) -> Field {
        Field { help: Some(help), ..self }
    }

    const fn one_of(self, choices: &'static str) -> Field {
        Field { choices: Some(choices), ..self }
    }

    const fn required(self) -> Field {
        Field { is_required: true, ..self }
    }
}

const VMS: &[Field] = &[
    field("new set", "image").one_of("images"),
    field("new set", "cdrom").one_of("isos"),
    field("new set", "node").one_of("nodes"),
    field("new", "pool").one_of("pools"),
    field("new", "storage").one_of("storage"),
    field("set fork", "owner").one_of("users").help("the user who gets the VM; admins only"),
    field("set fork", "force").form("yes|no").help("whether to change the image although that leaves data behind"),
    field("stop", "grace").form("DURATION").help("how long to wait for the guest; by default, the VM's grace="),
    field("stop", "wake").form("yes|no").help("whether a sleeping VM is woken, so that its guest can shut down"),
    field("update", "image").one_of("images").help("a container image; by default, the newest version of its own"),
    field("update", "rollback").form("yes|no").help("whether to go back to the old version and its data if it fails"),
    field("update", "settings").form("yes|no").help("whether pending settings alone are a reason for the update"),
    field("update", "protected").form("yes|no").help("whether to update it even if it has protect=yes"),
    field("update", "snapshot").form("VM,...").help("the VMs of its after= that get a snapshot too"),
    field("await-share forget-share", "path").form("/PATH").help("the share's directory in the guest").required(),
    field("delete", "force").form("yes|no").help("whether to stop it first"),
    field("fork", "snapshot").one_of("own-snapshots").help("a snapshot with memory").required(),
    field("delete", "volumes").form("yes|no").help("whether its attached volumes are deleted too"),
    field("address", "pool").one_of("pools").help("the pool of the new address"),
    field("address add-nic", "ip").form("ADDRESS").help("an address in that pool; by default, the lowest free one"),
    field("snapshot", "name").help("the snapshot's name; by default, the cluster chooses one"),
    field("snapshot", "memory").form("yes|no").help("whether to save the running guest's memory too, as a fork needs"),
    field("snapshot", "note").form("TEXT").help("a description of up to 200 characters, which every user can read"),
    field("revert", "name").one_of("own-snapshots").help("the snapshot to go back to").required(),
    field("revert", "with-image").form("yes|no").help("whether a container also goes back to the snapshot's image"),
    field("clone", "with-image").form("yes|no").help("whether a container's clone takes the snapshot's image"),
    field("remove-snapshot", "name").one_of("own-snapshots").help("the snapshot to remove").required(),
    field("clone", "snapshot").one_of("own-snapshots").help("the snapshot to copy; by default, the disk as it is now"),
    field("clone", "name").help("the new VM's name"),
    field("migrate", "node").one_of("other-nodes").help("the node to move to; by default, the cluster chooses one"),
    field("migrate", "bandwidth").form("SIZE").help("the limit of bytes per second"),
    field("move", "storage").one_of("storage").help("the storage to move to").required(),
    field("move", "volume").one_of("own-volumes").help("the volume to move; by default, the first disk moves"),
    field("undo-recovery", "kept").help("one of the kept volumes to return to; by default, those of its last recovery"),
    field("attach", "volume").one_of("free-volumes").help("a volume that no VM has").required(),
    field("attach", "serial").help("the serial number that the guest sees; by default, the volume's name"),
    field("detach", "volume").one_of("own-volumes").help("the volume to take away; it keeps its data").required(),
    field("detach", "force").form("yes|no").help("whether to detach it even if it is mounted, which can lose writes"),
    field("add-nic", "name").help("the NIC's name").required(),
    field("add-nic", "pool").one_of("pools").help("a pool in which the VM has no address yet").required(),
    field("add-nic", "bandwidth").form("SIZE").help("the limit of bytes per second each way"),
    field("remove-nic", "name").one_of("own-further-nics").help("the NIC to remove").required(),
    field("set-nic", "name").one_of("own-nics").help("the NIC to limit").required(),
    field("set-nic", "bandwidth").form("SIZE").help("bytes per second each way, or 0 for no limit").required(),
    field("eject", "image").one_of("own-isos").help("the ISO to eject; by default, all of them"),
    field("insert", "image").one_of("isos").help("an imported ISO").required(),
];

const JOBS: &[Field] = &[
    field("new", "image").one_of("job-images"),
    field("new", "node").one_of("nodes"),
    field("retry", "dependents").form("yes|no").help("whether to retry the jobs that its failure cancelled too"),
    field("retry", "lost").form("yes|no").help("whether to run only what has its results on a lost node"),
];

const NODES: &[Field] = &[
    field("set", "labels").form("LABEL,...").help("words that VMs and jobs can require, such as ssd,rack:3"),
    field("set", "memory-ratio").form("PERCENT").help("how much of its memory may be allocated, such as 150%"),
    field("set", "cpu-ratio").form("PERCENT").help("how much of its CPUs may be allocated, such as 400%"),
    field("set", "disk-ratio").form("PERCENT").help("how much of its disk space may be allocated"),
    field("undrain", "return").form("yes|no").help("whether the VMs of its last drain migrate back"),
    field("trace", "level").form("FILTER").help("such as info, debug or blixard::fs=debug").required(),
    field("extend-lease", "for").form("DURATION").help("at most 10m; the default is 2m"),
    field("recover", "vms").form("VM,...").help("the VMs to recover; by default, all that the node strands"),
    field("recover", "host-off").form("yes|no").help("whether the host is powered off; VMs without a fence need this"),
    field("recover", "mixed").form("yes|no").help("whether to restore a VM's local disks although others survive"),
    field("recover", "unsaved").form("empty|detach").help("what becomes of a lost volume that is not in the backup"),
];

const IMAGES: &[Field] = &[field("new", "catalogue").one_of("catalogue").help("the image that the node downloads")];

const USERS: &[Field] = &[
    field("new set", "role").form("viewer|operator|admin"),
    field("bind", "issuer").form("URL").help("the OpenID provider").required(),
    field("bind", "subject").form("ID").help("the account there, which a refused login shows").required(),
    field("revoke", "cert").form("SERIAL").help("the certificate's serial number, or all").required(),
];

const VOLUMES: &[Field] = &[
    field("new", "image").one_of("disk-images"),
    field("new", "storage").one_of("storage").help("where its data is kept"),
    field("new set", "owner").one_of("users").help("only this user's VMs can attach it; admins only"),
    field("set", "size").help("it can only grow; +5G adds to it"),
];

const PLANS: &[Field] = &[field("new set", "node").one_of("nodes")];

const HOSTDEVS: &[Field] = &[
    field("new add remove", "node").one_of("nodes").help("the node that has the device").required(),
    field("add", "usb").form("VENDOR:PRODUCT").help("the USB device with this id"),
    field("add", "serial").form("SERIAL").help("the USB device with this serial number"),
    field("add", "port").form("BUS-PORT").help("the USB device in this port, such as 1-2.3"),
    field("add", "pci").form("ADDRESS").help("the PCI device at this address, with its whole IOMMU group"),
];

const SECRETS: &[Field] = &[
    field("set", "hosts").form("NAME,...").help("guests get a placeholder, and only requests to these hosts the value"),
    field("set", "query").help("a query parameter that gets the value too"),
    field("set", "path").form("/PREFIX").help("or else the path gets it, directly after this prefix"),
];

/// The values with which `set` clears attributes: the kind, the value and the attributes. Those of VMs are computed.
pub(super) const RESETS: &[(&str, &str, &str)] = &[
    ("nodes", "", "labels"),
    ("images", "", "users"),
    ("hostdevs", "", "users"),
    ("secrets", "", "hosts query path"),
    ("queues", "none", "running-max per-user-max per-second allow-isolation"),
    ("users", "", "within"),
    ("users", "none", "vms-max cpus-max memory-max disk-max images-max queued-jobs-max"),
    ("ipam", "", "bridge nameservers users"),
    ("ipam", "0", "vlan"),
    ("volumes", "0", "iops bandwidth"),
    ("backups", "", "tag vms volumes every verify-every offsite password credentials keep-zone upkeep-every"),
    ("backups", "0", "keep-last keep-hourly keep-daily keep-weekly keep-monthly keep-yearly"),
];
