//! Prints views as `json` files.

use super::table::{KindTable, RenderFn, RequestContext};
use blixard_text::{Refusal, one_line};
use serde::Serialize;
use serde_json::Value;

/// One line, with the keys sorted.
pub(crate) fn print(view: &impl Serialize) -> String {
    format!("{}\n", to_value(view))
}

/// For a view whose fields are declared in sorted order.
pub(crate) fn print_presorted(view: &impl Serialize) -> String {
    serde_json::to_string(view).unwrap_or_default() + "\n"
}

/// For the kinds whose `json` has each text as `status` shows it: on one line, and null if it is empty or `-`.
pub(crate) fn print_escaped(view: &impl Serialize) -> String {
    let mut value = to_value(view);
    escape(&mut value);
    format!("{value}\n")
}

fn escape(value: &mut Value) {
    match value {
        Value::String(text) if matches!(text.as_str(), "" | "-") => *value = Value::Null,
        Value::String(text) => *text = one_line(text).into_owned(),
        Value::Array(items) => {
            items.iter_mut().for_each(escape);
            items.retain(|item| !item.is_null());
        }
        Value::Object(fields) => fields.values_mut().for_each(escape),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

fn to_value(view: &impl Serialize) -> Value {
    // Only a map whose keys are not strings could fail, and no view has one.
    serde_json::to_value(view).unwrap_or_default()
}

/// The `json` files of all objects of a kind as an array, in the order of their names.
pub(crate) fn array(request: &RequestContext<'_>, kind: &KindTable, json: RenderFn) -> Result<String, Refusal> {
    let mut objects = Vec::from_iter((kind.after)(request.state, 0));
    objects.sort_by_key(|(_, name)| *name);
    let element = |(object, _)| Ok(json(&RequestContext { object, ..*request })?.trim_end().to_owned());
    Ok(format!("[{}]\n", objects.into_iter().map(element).collect::<Result<Vec<_>, Refusal>>()?.join(",\n")))
}
