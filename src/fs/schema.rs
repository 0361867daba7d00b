//! `/schema`: the attribute and verb tables as JSON, for clients that generate forms.

use super::core::table::{FileContent, KindTable, RequestContext};
use super::{images, jobs, nodes, vms};
use blixard_engine_state::attr_table::AttributeDoc;
use blixard_engine_state::{JobSpec, VmSpec};
use blixard_text::Refusal;
use serde_json::{Map, Value, json};
use std::sync::LazyLock;

/// Rendered once, because every stat of the file needs it.
static TEXT: LazyLock<String> = LazyLock::new(|| format!("{}\n", schema()));

pub(super) fn text(_request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(TEXT.clone())
}

fn schema() -> Value {
    let kinds = [&vms::KIND, &jobs::KIND, &nodes::KIND, &images::KIND, &jobs::queues::KIND];
    let verbs: Map<String, Value> = kinds.into_iter().map(|kind| (kind.name.to_owned(), verbs_of(kind))).collect();
    json!({
        "new": {
            "vms": attributes(&VmSpec::ATTRIBUTES.docs()),
            "jobs": attributes(&JobSpec::ATTRIBUTES.docs()),
            "images": attributes(&images::attribute_docs()),
        },
        "verbs": verbs,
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

/// The verbs of an object's ctl file.
fn verbs_of(kind: &KindTable) -> Value {
    let verbs = kind.object_files.iter().flat_map(|file| match file.content {
        FileContent::Ctl(verbs) => verbs,
        _ => &[],
    });
    verbs.map(|verb| json!({ "name": verb.name, "help": verb.help, "attributes": verb.attributes })).collect()
}
