//! `/schema`: the attribute and verb tables as JSON, for clients that generate forms.

use super::core::table::{KindTable, RequestContext};
use super::{images, ipam, jobs, nodes, users, vms, volumes};
use blixard_engine_state::attr_table::AttributeDoc;
use blixard_engine_state::{SpecChanges, VmSpec};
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
    let creatable = kinds.into_iter().filter(|kind| kind.clone_file().is_some());
    json!({
        "new": Map::from_iter(creatable.map(|kind| (kind.name.to_owned(), attributes(&kind.attributes())))),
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
