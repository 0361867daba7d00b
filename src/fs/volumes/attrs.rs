//! Turns the lines of `volumes/new` and of the verb `set` into commands.

use crate::core::table::RequestContext;
use crate::core::verbs::Attributes;
use crate::vms::attrs::{parse_name, snapshot_path};
use blixard_engine_state::attr_table::AttributeDoc;
use blixard_engine_state::{Command, State, VolumeChanges, VolumeSource, VolumeVerb};
use blixard_fs_tree::OpenMode;
use blixard_text::{Attr, Refusal, size, yes_no};

pub(crate) fn attribute_docs() -> [AttributeDoc; 11] {
    [
        AttributeDoc::new("name", "NAME", "up to 20 characters; required"),
        AttributeDoc::new("size", "SIZE", "1M to 16T; required unless it is a copy"),
        AttributeDoc::new("image", "NAME", "copies a disk image"),
        AttributeDoc::new("from", "VM/SNAPSHOT[/VOLUME]", "copies the first disk or a volume as of a snapshot"),
        AttributeDoc::new("iops", "NUMBER", "the limit of operations per second, or 0 for none"),
        AttributeDoc::new("bandwidth", "SIZE", "the limit of bytes per second, or 0 for none"),
        AttributeDoc {
            default: Some("yes".to_owned()),
            ..AttributeDoc::new("backup", "yes|no", "whether the backups of its VM include it")
        },
        AttributeDoc {
            default: Some("no".to_owned()),
            ..AttributeDoc::new("protect", "yes|no", "whether deleting it and replacing its data are refused")
        },
        AttributeDoc::new("owner", "USER", "admins only"),
        AttributeDoc::new("storage", "NAME", "the storage that holds it"),
        AttributeDoc::new(
            "data",
            "later|restore",
            "keeps it unusable until its file 'data' has been written; restore replaces a missing volume",
        ),
    ]
}

pub(super) fn usage(_state: &State) -> String {
    "# Creates a volume. A VM gets it with 'attach volume=NAME' in its ctl.\n".to_owned()
        + &attribute_docs().map(|doc| doc.usage()).concat()
}

pub(crate) fn checked(attrs: &[Attr]) -> Result<Attributes<'_>, Refusal> {
    Attributes::new(attrs, &attribute_docs().each_ref().map(|doc| &*doc.name), "a volume")
}

pub(crate) fn new(request: &RequestContext<'_>, attrs: &[Attr], _mode: OpenMode) -> Result<Command, Refusal> {
    let attributes = checked(attrs)?;
    let name =
        attributes.parsed("name", parse_name)?.ok_or_else(|| Refusal::invalid("invalid volume: name= is missing"))?;
    let source = match (attributes.parsed("image", parse_name)?, attributes.text("from"), attributes.text("size")) {
        (None, None, None) => return Err(Refusal::invalid("invalid volume: give size=, image= or from=")),
        (Some(_), Some(_), _) => return Err(Refusal::invalid("invalid volume: give image= or from=, not both")),
        (None, None, Some(_)) => VolumeSource::Empty,
        (Some(image), None, _) => VolumeSource::Image(image),
        (None, Some(from), _) => {
            let (vm, rest) = snapshot_path(request, from)?;
            let (snapshot, volume) = rest.split_once('/').unzip();
            VolumeSource::Snapshot {
                vm: vm.id,
                snapshot: parse_name(snapshot.unwrap_or(rest))?,
                volume: volume.map(parse_name).transpose()?,
            }
        }
    };
    let source = match (attributes.text("data"), source) {
        (None, source) => source,
        (Some("later"), VolumeSource::Empty) => VolumeSource::Upload,
        (Some("restore"), VolumeSource::Empty) => VolumeSource::Restore,
        _ => return Err(Refusal::invalid("invalid data=: it takes 'later' or 'restore', without image= or from=")),
    };
    Ok(Command::VolumeNew { name, source, changes: changes(&attributes)? })
}

pub(super) fn set(attributes: &Attributes<'_>) -> Result<VolumeVerb, Refusal> {
    let changes = Some(changes(attributes)?).filter(|changes| *changes != VolumeChanges::default());
    changes
        .map(VolumeVerb::Set)
        .ok_or_else(|| Refusal::invalid("invalid set: no attribute was given; read ctl for the list"))
}

pub(crate) fn changes(attributes: &Attributes<'_>) -> Result<VolumeChanges, Refusal> {
    let mut bytes = attributes.parsed("size", |text| size::parse(text.strip_prefix('+').unwrap_or(text)))?;
    Ok(VolumeChanges {
        added_bytes: bytes.take_if(|_| attributes.text("size").is_some_and(|text| text.starts_with('+'))),
        bytes,
        iops: attributes.number("iops")?,
        bandwidth: attributes.parsed("bandwidth", size::parse)?,
        backup: attributes.parsed("backup", yes_no::parse)?,
        protect: attributes.parsed("protect", yes_no::parse)?,
        owner: attributes.parsed("owner", parse_name)?,
        storage: attributes.parsed("storage", parse_name)?,
    })
}
