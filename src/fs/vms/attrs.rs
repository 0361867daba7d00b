//! Parses the VM attributes of `vms/new` and of the verbs `set` and `address`.

use crate::engine::state::vm::constraints::parse_labels;
use crate::engine::state::{
    Command, ConstraintChanges, Constraints, DEFAULT_POOL, HaPolicy, PlacementPolicy, RestartPolicy, SpecChanges,
    State, VmSpec, VmVerb,
};
use crate::fs::core::table::RequestContext;
use crate::fs::core::tree::OpenMode;
use crate::fs::core::verbs::Attributes;
use crate::text::{Attr, Refusal, attrs::shown, duration, name, size, ssh_key};
use std::net::IpAddr;
use std::sync::Arc;

/// The default memory of a VM with a disk image. Stock distributions do not boot with the default for kernel images.
const DISK_IMAGE_MEMORY_BYTES: u64 = 1 << 30;

/// The attributes accepted by `new`.
pub(crate) const ATTRIBUTES: &[&str] = &[
    "name",
    "image",
    "cpus",
    "memory",
    "disk",
    "pool",
    "ip",
    "restart",
    "grace",
    "ha",
    "node",
    "arch",
    "labels",
    "affinity",
    "anti-affinity",
    "place",
    "priority",
    "firmware",
    "cdrom",
    "ssh-key",
    "publish",
    "id",
];
/// The attributes accepted by `set`.
pub(crate) const SETTABLE: &[&str] = &[
    "name",
    "image",
    "cpus",
    "memory",
    "disk",
    "restart",
    "grace",
    "ha",
    "node",
    "arch",
    "labels",
    "affinity",
    "anti-affinity",
    "place",
    "priority",
    "firmware",
    "cdrom",
    "publish",
    "version",
    "id",
];

/// The usage text of `vms/new`.
pub(crate) fn usage(state: &State) -> String {
    let spec = VmSpec::default();
    let images: Vec<&str> = state.images().map(|i| i.name.as_str()).collect();
    let images = if images.is_empty() { "none yet".to_owned() } else { images.join(" ") };
    format!(
        "# Write attr=value here, one VM per line; read its number back from the same open file.\n\
         # name=NAME        letters a-z, digits, '.' and '-'; unique; default: none\n\
         # image=IMAGE      required; available: {images}\n\
         # cpus={}           1 to 64\n\
         # memory={}     32M to 1T; default with a disk image: {}\n\
         # disk=SIZE        the root disk of a disk image (default: the image's size); a data disk of a kernel image\n\
         # pool={DEFAULT_POOL}     the address pool; see ipam/list\n\
         # ip=ADDRESS       an address in that pool; default: the lowest free one\n\
         # restart={}  never, on-failure, always\n\
         # grace={}        how long a stop waits for the guest\n\
         # ha={}          if its node is lost: stay, or restart on another one (not with disk=)\n\
         # node=NODE        run only on this node; default: any\n\
         # arch=ARCH        only on nodes of this architecture\n\
         # labels=A,B       only on nodes that have all of these labels\n\
         # affinity=NAME    on the same node as the other VMs with this affinity\n\
         # anti-affinity=NAME  not on the same node as another VM with this anti-affinity\n\
         # place={}     how to choose among eligible nodes: spread or pack\n\
         # priority={}       0 to 9: the order among VMs that wait for capacity\n\
         # firmware=KIND    bios or uefi, for a disk image; default: the image's\n\
         # cdrom=IMAGE      attach an ISO image\n\
         # ssh-key=KEY      a public key that cloud-init authorises; repeatable\n\
         # publish=[ADDRESS:]HOSTPORT:GUESTPORT[/udp]  forward a host port to the guest; repeatable\n\
         # id=KEY           idempotency key: repeating the write within a day returns the first VM's number, even if \
         it was deleted\n",
        spec.cpus,
        size::print(spec.memory_bytes),
        size::print(DISK_IMAGE_MEMORY_BYTES),
        spec.restart,
        duration::print(spec.grace_ms),
        spec.ha,
        spec.place,
        spec.priority,
    )
}

fn parse_address(text: &str) -> Result<IpAddr, Refusal> {
    text.parse().map_err(|_| {
        Refusal::invalid(format!("invalid address '{}': expected an address such as 10.42.0.7 or fd00::7", shown(text)))
    })
}

fn parse_name(text: &str) -> Result<String, Refusal> {
    name::check(text).map(|()| text.to_owned())
}

/// Parses a name. An empty one clears the attribute.
fn name_or_empty(text: &str) -> Result<String, Refusal> {
    if text.is_empty() { Ok(String::new()) } else { parse_name(text) }
}

fn ssh_keys(attributes: &Attributes<'_>) -> Result<Vec<String>, Refusal> {
    // An empty value comes from `ssh-key="$(cat FILE)"` with a missing file, and would lock the user out.
    let values = attributes.all().iter().filter(|attr| attr.key == "ssh-key").filter_map(|attr| attr.value.as_deref());
    let mut keys = Vec::new();
    for value in values {
        // A value may be a whole authorized_keys file.
        let lines: Vec<&str> =
            value.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
        if lines.is_empty() {
            ssh_key::check("")?;
        }
        keys.extend(lines.into_iter().map(str::to_owned));
    }
    Ok(keys)
}

/// Parses a line written to `new`.
pub(crate) fn new(request: &RequestContext<'_>, attrs: &[Attr], _mode: OpenMode) -> Result<Command, Refusal> {
    let attributes = Attributes::new(attrs, ATTRIBUTES, "vms/new")?;
    let (default, name) = (VmSpec::default(), attributes.parsed("name", parse_name)?);
    let image = attributes
        .parsed("image", parse_name)?
        .ok_or_else(|| Refusal::invalid("invalid VM: image= is missing; read vms/new for the available images"))?;
    let is_disk_image = request.state.image_named(&image).is_some_and(|image| image.disk.is_some());
    let default_memory = if is_disk_image { DISK_IMAGE_MEMORY_BYTES } else { default.memory_bytes };
    let spec = VmSpec {
        image,
        cpus: attributes.number("cpus")?.unwrap_or(default.cpus),
        memory_bytes: attributes.parsed("memory", size::parse)?.unwrap_or(default_memory),
        disk_bytes: attributes.parsed("disk", size::parse)?,
        pool: attributes.parsed("pool", parse_name)?,
        ip: attributes.parsed("ip", parse_address)?,
        restart: attributes.parsed("restart", str::parse)?.unwrap_or(default.restart),
        grace_ms: attributes.parsed("grace", duration::parse)?.unwrap_or(default.grace_ms),
        ha: attributes.parsed("ha", str::parse)?.unwrap_or(default.ha),
        constraints: Constraints::default().with_changes(&constraints(&attributes)?),
        place: attributes.parsed("place", str::parse)?.unwrap_or(default.place),
        priority: attributes.number("priority")?.unwrap_or(default.priority),
        firmware: attributes.parsed("firmware", str::parse)?,
        cdrom: attributes.parsed("cdrom", parse_name)?,
        ssh_keys: ssh_keys(&attributes)?,
        publish: attributes.repeated("publish", str::parse)?.unwrap_or_default(),
    };
    spec.check()?;
    Ok(Command::VmNew { name, spec, key: attributes.text("id").map(str::to_owned) })
}

/// An empty value clears the constraint.
fn constraints(attributes: &Attributes<'_>) -> Result<ConstraintChanges, Refusal> {
    let named = |key| attributes.parsed(key, name_or_empty);
    Ok(ConstraintChanges {
        node: named("node")?,
        arch: attributes.text("arch").map(str::to_owned),
        labels: attributes.parsed("labels", parse_labels)?.map(Arc::from),
        affinity: named("affinity")?,
        anti_affinity: named("anti-affinity")?,
    })
}

/// Parses the verb `address`.
pub(super) fn address_verb(attributes: &Attributes<'_>) -> Result<VmVerb, Refusal> {
    Ok(VmVerb::Address { pool: attributes.parsed("pool", parse_name)?, ip: attributes.parsed("ip", parse_address)? })
}

/// Parses the verb `set`.
pub(crate) fn set(attributes: &Attributes<'_>) -> Result<VmVerb, Refusal> {
    let changes = SpecChanges {
        image: attributes.parsed("image", parse_name)?,
        cpus: attributes.number("cpus")?,
        memory_bytes: attributes.parsed("memory", size::parse)?,
        disk_bytes: attributes.parsed("disk", size::parse)?,
        restart: attributes.parsed("restart", |text| text.parse::<RestartPolicy>())?,
        grace_ms: attributes.parsed("grace", duration::parse)?,
        ha: attributes.parsed("ha", |text| text.parse::<HaPolicy>())?,
        constraints: constraints(attributes)?,
        place: attributes.parsed("place", |text| text.parse::<PlacementPolicy>())?,
        priority: attributes.number("priority")?,
        firmware: attributes.parsed("firmware", str::parse)?,
        cdrom: attributes.parsed("cdrom", name_or_empty)?,
        publish: attributes.repeated("publish", str::parse)?,
    };
    let name = attributes.parsed("name", name_or_empty)?;
    if changes == SpecChanges::default() && name.is_none() {
        return Err(Refusal::invalid("invalid set: no attribute was given; read ctl for the list"));
    }
    Ok(VmVerb::Set { name, changes })
}
