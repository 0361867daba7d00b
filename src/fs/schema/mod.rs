//! `/schema`: the attribute and verb tables as JSON, for clients that generate forms.

mod fields;
mod offers;
mod subjects;

use super::core::table::{KindTable, RequestContext};
use super::core::verbs::VerbAction;
use super::{images, ipam, jobs, nodes, users, vms, volumes};
use blixard_engine_state::attr_table::AttributeDoc;
use blixard_engine_state::{SpecChanges, VmSpec};
use blixard_text::{Attr, Refusal};
use fields::{Field, RESETS};
use serde_json::{Map, Value, json};
use std::sync::LazyLock;
use subjects::SUBJECTS;

/// Conditions, idempotency keys and the like. A person who fills in a form has no use for them.
const FOR_PROGRAMS: [&str; 3] = ["version", "id", "origin"];
/// The forms of which one value may have several lines.
const MULTILINE_FORMS: [&str; 4] = ["LINE", "WORDS", "VARIABLES", "TEXT"];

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
        &crate::hostdevs::KIND,
        &crate::secrets::KIND,
    ];
    let creatable = Vec::from_iter(kinds.into_iter().filter(|kind| kind.clone_file().is_some()));
    json!({
        "new": by_kind(&creatable, |kind| kind.attributes().iter().map(attribute).collect()),
        "fields": by_kind(&creatable, fields_of_new),
        "verbs": by_kind(&kinds, verbs_of),
        "call": by_kind(&kinds, |kind| kind.object_files.iter().any(|file| file.name == "call").into()),
        "reset": by_kind(&kinds, resets_of),
        "subjects": by_kind(&kinds, subjects_of),
    })
}

fn by_kind(kinds: &[&KindTable], describe: fn(&KindTable) -> Value) -> Map<String, Value> {
    kinds.iter().map(|kind| (kind.name.to_owned(), describe(kind))).collect()
}

fn attribute(doc: &AttributeDoc) -> Value {
    json!({
        "name": doc.name,
        "form": doc.form,
        "default": doc.default,
        "range": doc.bounds,
        "help": doc.help,
        "repeatable": doc.is_repeatable,
    })
}

fn fields_of_new(kind: &KindTable) -> Value {
    kind.attributes().into_iter().filter_map(|doc| field(kind, "new", doc)).collect()
}

fn verbs_of(kind: &KindTable) -> Value {
    let docs = kind.attributes();
    let mut verbs = Vec::new();
    // A form has fields with values, so it cannot write `unset`. It resets an attribute with `set`.
    for verb in kind.verbs().filter(|verb| !matches!(verb.action, VerbAction::WithNames(_))) {
        let mut fields = Vec::new();
        for name in verb.attributes {
            // Only `set` and `fork` share attributes with `new`: `snapshot memory=` is not the VM's memory.
            let shared = docs.iter().find(|doc| matches!(verb.name, "set" | "fork") && doc.name == *name);
            let doc = shared.cloned().unwrap_or_else(|| AttributeDoc::new(name, "NAME", ""));
            fields.extend(field(kind, verb.name, doc));
        }
        verbs.push(json!({
            "name": verb.name,
            "help": verb.help,
            "attributes": verb.attributes,
            "fields": fields,
            "offers": offers::of(kind.name, verb.name),
        }));
    }
    verbs.into()
}

/// An attribute as a form shows it, if it does.
fn field(kind: &KindTable, verb: &str, mut doc: AttributeDoc) -> Option<Value> {
    if FOR_PROGRAMS.contains(&doc.name.as_str()) {
        return None;
    }
    let row = Field::find(kind.name, verb, &doc.name);
    if let Some(form) = row.form {
        doc.form = form.to_owned();
    }
    let help = row.help.unwrap_or(&doc.help);
    Some(json!({
        "name": doc.name,
        "form": doc.form,
        "default": doc.default,
        "range": doc.bounds,
        "help": help.trim_end_matches("; required"),
        "required": row.is_required || verb == "new" && help.split("; ").any(|clause| clause == "required"),
        "admins_only": help.split("; ").any(|clause| clause == "admins only"),
        "control": control(&doc, &row),
        "keywords": doc.keywords(),
        "choices": row.choices,
        "formats": subjects::formats(kind.name, &doc.name),
    }))
}

fn control(doc: &AttributeDoc, row: &Field) -> &'static str {
    if row.choices.is_some() || !doc.keywords().is_empty() {
        "choice"
    } else if MULTILINE_FORMS.contains(&doc.form.as_str()) {
        "text"
    } else if doc.is_repeatable {
        "list"
    } else {
        "line"
    }
}

fn subjects_of(kind: &KindTable) -> Value {
    let rows = SUBJECTS.iter().filter(|(of_kind, ..)| *of_kind == kind.name);
    rows.map(|(_, title, names)| json!({ "title": title, "attributes": Vec::from_iter(names.split(' ')) })).collect()
}

fn resets_of(kind: &KindTable) -> Value {
    if kind.name == vms::KIND.name {
        return Value::Object(kind.attributes().iter().filter_map(vm_reset).collect());
    }
    let mut resets = Map::new();
    for (_, value, names) in RESETS.iter().filter(|(of_kind, ..)| *of_kind == kind.name) {
        resets.extend(names.split(' ').map(|name| (name.to_owned(), Value::from(*value))));
    }
    Value::Object(resets)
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
