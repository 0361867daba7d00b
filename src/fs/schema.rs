//! `/schema`: the attribute and verb tables as JSON, for clients that generate forms.

use super::core::table::{FileContent, KindTable, RequestContext};
use super::{images, ipam, jobs, nodes, users, vms, volumes};
use blixard_engine_state::attr_table::AttributeDoc;
use blixard_engine_state::backup::PlanSpec;
use blixard_engine_state::storage::CephSpec;
use blixard_engine_state::{JobSpec, SpecChanges, State, VmSpec};
use blixard_text::{Attr, Refusal};
use serde_json::{Map, Value, json};
use std::sync::LazyLock;

/// Rendered once, because every stat of the file needs it.
static TEXT: LazyLock<String> = LazyLock::new(|| format!("{}\n", schema()));

pub(super) fn text(_request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(TEXT.clone())
}

fn schema() -> Value {
    let kinds = [
        &vms::KIND,
        &jobs::KIND,
        &nodes::KIND,
        &images::KIND,
        &jobs::queues::KIND,
        &users::KIND,
        &ipam::KIND,
        &volumes::KIND,
        &crate::storage::KIND,
        &crate::plans::KIND,
    ];
    let verbs: Map<String, Value> = kinds.into_iter().map(|kind| (kind.name.to_owned(), verbs_of(kind))).collect();
    json!({
        "new": {
            "vms": attributes(&VmSpec::ATTRIBUTES.docs()),
            "jobs": attributes(&JobSpec::ATTRIBUTES.docs()),
            "users": from_usage(&users::KIND),
            "ipam": from_usage(&ipam::KIND),
            "images": attributes(&images::attribute_docs()),
            "volumes": attributes(&volumes::attribute_docs()),
            "storage": attributes(&CephSpec::ATTRIBUTES.docs()),
            "backups": attributes(&PlanSpec::ATTRIBUTES.docs()),
        },
        "verbs": verbs,
        "reset": { "vms": Map::from_iter(VmSpec::ATTRIBUTES.docs().iter().filter_map(vm_reset)) },
    })
}

fn attributes(docs: &[AttributeDoc]) -> Value {
    let describe = |doc: &AttributeDoc| {
        json!({
            "name": doc.name,
            "form": doc.form,
            "default": doc.default,
            "range": doc.bounds,
            "help": doc.help,
            "repeatable": doc.is_repeatable,
        })
    };
    docs.iter().map(describe).collect()
}

/// The lines `# name=FORM  help` of a kind that has no attribute table.
fn from_usage(kind: &KindTable) -> Value {
    let usage = kind.files.iter().find_map(|file| match file.content {
        FileContent::New(new) => Some((new.usage)(&State::new())),
        _ => None,
    });
    let describe = |line: &str| {
        let (word, help) = line.strip_prefix("# ")?.split_once(' ')?;
        word.split_once('=').map(|(name, form)| json!({ "name": name, "form": form, "help": help.trim() }))
    };
    usage.unwrap_or_default().lines().filter_map(describe).collect()
}

/// The value with which `set` removes an attribute or restores its default, if there is one.
fn vm_reset(doc: &AttributeDoc) -> Option<(String, Value)> {
    let is_accepted = |value: &&str| {
        let attr = Attr { key: doc.name.to_owned(), value: Some((*value).to_owned()), secret: false, column: 1 };
        VmSpec::ATTRIBUTES.parse_given(&mut SpecChanges::default(), &[attr]).is_ok()
    };
    let mut candidates = [Some(""), doc.default.as_deref(), doc.is_repeatable.then_some("none")].into_iter().flatten();
    Some((doc.name.to_owned(), candidates.find(is_accepted)?.into()))
}

fn verbs_of(kind: &KindTable) -> Value {
    kind.verbs().map(|verb| json!({ "name": verb.name, "help": verb.help, "attributes": verb.attributes })).collect()
}
