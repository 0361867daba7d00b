//! Turns the lines of `vms/new` and of the verbs `set`, `unset` and `address` into commands. The attributes themselves
//! are defined by [`VmSpec::ATTRIBUTES`].

use crate::core::table::RequestContext;
use crate::core::verbs::Attributes;
use blixard_engine_state::Guest;
use blixard_engine_state::attr_table::syntax::parse_address;
use blixard_engine_state::vm::spec::{DISK_IMAGE_MEMORY_BYTES, NEVER_UNSET, WINDOWS_GRACE_MS};
use blixard_engine_state::{Command, SpecChanges, State, Vm, VmId, VmSpec, VmVerb};
use blixard_fs_tree::{OpenMode, gone};
use blixard_text::attrs::{parse_words, shown};
use blixard_text::{Attr, Message, Refusal, message, name, yes_no};

/// The attributes accepted by `new`.
pub(crate) const ATTRIBUTES: &[&str] = VmSpec::ATTRIBUTES.names().as_slice();
/// The attributes accepted by `set`, with the conditions that every verb takes.
pub(crate) const SETTABLE: &[&str] =
    VmSpec::ATTRIBUTES.settable_names().with("owner").with("force").with("version").with("id").as_slice();

/// The attributes that `unset` can name.
const UNSETTABLE: &[&str] = VmSpec::ATTRIBUTES.settable_names().as_slice();

/// The attributes of a line of `new` that creates a fork.
const FORKING: &[&str] = VmSpec::ATTRIBUTES.settable_names().with("fork").with("id").as_slice();

/// The attributes of the verb `fork`.
pub(super) const FORK_VERB: &[&str] =
    VmSpec::ATTRIBUTES.settable_names().with("snapshot").with("version").with("id").as_slice();

/// The usage text of `vms/new`.
pub(crate) fn usage(state: &State) -> String {
    let images: Vec<&str> = state.images.iter().map(|image| image.name.as_str()).collect();
    let images = if images.is_empty() { "none yet".to_owned() } else { images.join(" ") };
    format!(
        "# Write attr=value here, one VM per line; read its number back from the same open file.\n\
         # Available images: {images}\n{}",
        VmSpec::ATTRIBUTES.usage()
    )
}

/// Parses a line written to `new`.
pub(crate) fn new(request: &RequestContext<'_>, attrs: &[Attr], _mode: OpenMode) -> Result<Command, Refusal> {
    let attributes = Attributes::new(attrs, ATTRIBUTES, "a new VM")?;
    let name = attributes.parsed("name", parse_name)?;
    let image = attributes.text("image").ok_or_else(|| {
        Refusal::invalid(message!("invalid VM: image= is missing; see ", Message::read("images/list")))
    })?;
    let mut spec = defaults_for(request.state, image);
    if let Some(parent) = Guest::named(&request.caller.user) {
        parent.shrink_vm_defaults(request.state, &mut spec)?;
    }
    VmSpec::ATTRIBUTES.parse(&mut spec, attrs)?;
    if spec.is_windows() && attributes.text("grace").is_none() {
        // An unchanged spec file must not change a VM that was created with the general default.
        let declared = name.as_deref().and_then(|name| request.state.vms.named(name));
        if declared.is_none_or(|vm| vm.spec.grace_ms != spec.grace_ms) {
            spec.grace_ms = WINDOWS_GRACE_MS;
        }
    }
    spec.check()?;
    Ok(Command::VmNew { name, spec, key: attributes.text("id").map(str::to_owned) })
}

fn defaults_for(state: &State, image: &str) -> VmSpec {
    let mut spec = VmSpec::default();
    if state.images.named(image).is_some_and(|image| image.disk.is_some() || image.is_absent()) {
        spec.memory_bytes = DISK_IMAGE_MEMORY_BYTES;
    }
    spec
}

/// Parses a line of `new` with `fork=`.
pub(super) fn fork(request: &RequestContext<'_>, attrs: &[Attr]) -> Result<Command, Refusal> {
    let attributes = Attributes::new(attrs, FORKING, "a fork")?;
    let (source, snapshot) = snapshot_path(request, attributes.text("fork").unwrap_or_default())?;
    fork_command(source.id, snapshot, &attributes)
}

/// Parses the verb `fork`.
pub(super) fn fork_verb(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    let missing = || Refusal::invalid("invalid fork: snapshot= is missing; name one that was taken with memory=yes");
    fork_command(VmId(request.object), attributes.text("snapshot").ok_or_else(missing)?, attributes)
}

fn fork_command(source: VmId, snapshot: &str, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    let mut changes = Box::<SpecChanges>::default();
    changes.parse(attributes.all())?;
    let verb = VmVerb::Fork { snapshot: parse_name(snapshot)?, name: attributes.parsed("name", parse_name)?, changes };
    Ok(Command::Vm { vm: source, verb, conditions: attributes.conditions()? })
}

/// The command for a verb of the request's VM, with the line's conditions.
pub(super) fn verb(
    request: &RequestContext<'_>,
    attributes: &Attributes<'_>,
    verb: VmVerb,
) -> Result<Command, Refusal> {
    Ok(Command::Vm { vm: VmId(request.object), verb, conditions: attributes.conditions()? })
}

/// Parses the verb `set`.
pub(crate) fn set(attributes: &Attributes<'_>) -> Result<VmVerb, Refusal> {
    let mut changes = SpecChanges { owner: attributes.parsed("owner", parse_name)?, ..SpecChanges::default() };
    let added = attributes.text("disk").and_then(|text| text.strip_prefix('+'));
    let mut attrs = attributes.all().to_vec();
    if let Some((added, disk)) = added.zip(attrs.iter_mut().find(|attr| attr.key == "disk")) {
        disk.value = Some(added.to_owned());
    }
    changes.parse(&attrs)?;
    changes.parse_list_edits(&attrs)?;
    changes.added_disk_bytes = changes.disk_bytes.take_if(|_| added.is_some());
    // An empty name removes the VM's name.
    let name = attributes.parsed("name", |text| if text.is_empty() { Ok(String::new()) } else { parse_name(text) })?;
    if changes == SpecChanges::default() && name.is_none() {
        return Err(Refusal::invalid("invalid set: no attribute was given; read ctl for the list"));
    }
    changes.force = attributes.parsed("force", yes_no::parse)?.unwrap_or_default();
    Ok(VmVerb::Set { name, changes })
}

/// Parses the verb `unset` into the `set` that has the same effect.
pub(super) fn unset(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<VmVerb, Refusal> {
    let names = Vec::from_iter(attributes.all().iter().filter(|attr| attr.value.is_none()));
    if names.is_empty() {
        return Err(Refusal::invalid("invalid unset: name the attributes, as in 'unset memory check'"));
    }
    let spec = &request.state.vms.get(VmId(request.object)).ok_or_else(gone)?.spec;
    let mut defaults = defaults_for(request.state, &spec.image);
    if spec.is_windows() && names.iter().all(|name| name.key != "os") {
        defaults.grace_ms = WINDOWS_GRACE_MS;
    }
    let default_words = parse_words(&defaults.to_string())?;
    let mut words = Vec::new();
    for name in names {
        let key = name.key.as_str();
        if key == "image" || NEVER_UNSET.contains(&key) {
            return Err(Refusal::invalid(format!("invalid unset {key}: a VM cannot be without it; 'set' changes it")));
        }
        let value = match default_words.iter().find(|word| word.key == key) {
            Some(default) => default.value.clone(),
            // An empty key is refused, because it usually comes from a missing file.
            None if key == "ssh-key" => Some("none".to_owned()),
            None => Some(String::new()),
        };
        words.push(Attr { value, ..name.clone() });
    }
    set(&Attributes::new(&words, UNSETTABLE, "unset")?)
}

/// Parses the verb `address`.
pub(super) fn address_verb(attributes: &Attributes<'_>) -> Result<VmVerb, Refusal> {
    Ok(VmVerb::Address { pool: attributes.parsed("pool", parse_name)?, ip: attributes.parsed("ip", parse_address)? })
}

/// Splits `VM/SNAPSHOT` into the VM and the rest.
pub(crate) fn snapshot_path<'s, 't>(request: &RequestContext<'s>, from: &'t str) -> Result<(&'s Vm, &'t str), Refusal> {
    let state = request.state;
    let malformed =
        || Refusal::invalid(format!("invalid snapshot '{}': write VM/SNAPSHOT, as in web/nightly", shown(from)));
    let (vm, name) = from.split_once('/').ok_or_else(malformed)?;
    let found = match Guest::named(&request.caller.user) {
        Some(Guest::Vm(id)) if vm == "self" => state.vms.get(id),
        _ => vm.parse().map_or_else(|_| state.vms.named(vm), |id| state.vms.get(VmId(id))),
    };
    let found = found.filter(|vm| request.reader().sees(state, vm.id));
    let vm = found.ok_or_else(|| {
        Refusal::not_found(message!(format!("vm '{}' was not found: see ", shown(vm)), Message::read("vms/list")))
    })?;
    Ok((vm, name))
}

pub(crate) fn parse_name(text: &str) -> Result<String, Refusal> {
    name::check(text).map(|()| text.to_owned())
}
