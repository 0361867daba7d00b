//! The subjects by which forms group attributes, and the images that a VM's attributes fit.

/// The kind, the subject and its attributes. Forms show the subjects in this order.
pub(super) const SUBJECTS: &[(&str, &str, &str)] = &[
    ("vms", "General", "name image cpus memory disk"),
    ("vms", "Access", "ssh-key users tree owner"),
    ("vms", "Container", "cmd argv entrypoint user workdir pid1 mount file force"),
    ("vms", "Environment", "env secret"),
    ("vms", "Network", "pool ip mac nic-bandwidth nic publish allow egress"),
    ("vms", "Web", "http public host cors idle reserve"),
    ("vms", "Storage", "storage volume cdrom iops bandwidth snapshot-every snapshot-keep"),
    ("vms", "Hardware", "display firmware secure-boot tpm boot-order disk-bus nic-model cpu-model hardware ejected"),
    ("vms", "Guest system", "os uuid"),
    ("vms", "Passthrough", "hostdev"),
    ("vms", "Placement", "node ha max-loss restore-after arch labels affinity anti-affinity place priority"),
    (
        "vms",
        "Health checks",
        "check check-host check-every check-timeout check-grace check-rise check-fall on-unhealthy",
    ),
    ("vms", "Lifecycle", "restart grace after protect expires expire-volumes"),
    ("vms", "Tags and note", "tags note"),
    ("jobs", "General", "cmd queue isolation cpus memory timeout retries"),
    ("jobs", "Program", "argv env secret in input-id image vm entrypoint user workdir"),
    ("jobs", "Limits", "disk output network egress tree grace keep"),
    ("jobs", "Schedule", "at deadline every missed overlap count running-max after when backoff on-lost"),
    ("jobs", "Placement", "node need labels priority"),
    ("users", "Quota", "vms-max cpus-max memory-max disk-max images-max queued-jobs-max"),
    ("ipam", "Addresses", "gateway reserved range"),
    ("ipam", "Attachment", "overlay bridge vlan nameservers mtu"),
    ("ipam", "Services and isolation", "dhcp dns nat anti-spoofing isolate-pools isolate-host egress-names"),
    ("volumes", "Contents", "image from data"),
    ("volumes", "Limits and protection", "iops bandwidth backup protect owner"),
    ("backups", "What to save", "tag vms volumes"),
    ("backups", "Retention", "keep-last keep-hourly keep-daily keep-weekly keep-monthly keep-yearly keep-zone"),
    ("backups", "Upkeep, verification and timeout", "upkeep-every verify-every timeout"),
    ("backups", "Off-site copy", "offsite password credentials"),
];

/// Formats of images, and the attributes of a VM that are refused with any other.
const FORMATS: &[(&[&str], &str)] = &[
    (&["qcow2", "raw", "iso"], "firmware ssh-key tpm secure-boot boot-order"),
    (&["qcow2", "raw", "iso", "kernel"], "disk-bus"),
    (&["iso"], "ejected"),
    (&["oci"], "cmd argv entrypoint user workdir pid1 mount file force"),
];

/// None if the attribute fits every image.
pub(super) fn formats(kind: &str, attribute: &str) -> Option<&'static [&'static str]> {
    if kind != "vms" {
        return None;
    }
    FORMATS.iter().find(|(_, names)| names.split(' ').any(|name| name == attribute)).map(|(formats, _)| *formats)
}
