//! The `json` and `list` files that repeat a `status` file. They are made from its text, so they cannot differ.

use super::table::{KindTable, RenderFn, RequestContext};
use blixard_text::columns::Table;
use blixard_text::{Refusal, kv, size};
use serde_json::{Map, Value};

/// The keys of a `status` file by their JSON types, with spaces between them. Each is in the JSON even if it has no
/// line. Any other line is a string.
#[derive(Default)]
pub(crate) struct Types {
    pub(crate) strings: &'static str,
    /// Counts, and sizes in bytes.
    pub(crate) numbers: &'static str,
    pub(crate) flags: &'static str,
    /// Comma-separated lists.
    pub(crate) lists: &'static str,
    /// Keys that can have several lines, and become arrays. `warning` is called `warnings`.
    pub(crate) repeated: &'static str,
}

impl Types {
    pub(crate) fn convert(&self, status: &str) -> Map<String, Value> {
        let lines = || status.lines().map(|line| line.split_once(' ').unwrap_or((line, "")));
        let typed = [self.strings, self.numbers, self.flags, self.lists, self.repeated].map(str::split_whitespace);
        let field = |key: &str| {
            let is_in = |keys: &str| keys.split_whitespace().any(|listed| listed == key);
            let mut texts = lines().filter(|line| line.0 == key && !matches!(line.1, "" | "-")).map(|(_, text)| text);
            let value = if is_in(self.repeated) {
                texts.collect()
            } else if is_in(self.lists) {
                texts.flat_map(|text| text.split(',')).collect()
            } else if is_in(self.flags) {
                (texts.next() == Some("yes")).into()
            } else if is_in(self.numbers) {
                texts.next().map(number).into()
            } else {
                texts.next().into()
            };
            (if key == "warning" { "warnings".to_owned() } else { key.replace('-', "_") }, value)
        };
        typed.into_iter().flatten().map(field).chain(lines().map(|(key, _)| field(key))).collect()
    }

    pub(crate) fn print(&self, status: &str) -> String {
        format!("{}\n", Value::Object(self.convert(status)))
    }
}

/// The size of an IPv6 pool exceeds 64 bits.
fn number(text: &str) -> Value {
    size::parse(text).map_or_else(|_| text.parse::<f64>().ok().into(), Value::from)
}

/// The `json` files of all objects of a kind as an array, in the order of their names.
pub(crate) fn array(request: &RequestContext<'_>, kind: &KindTable, json: RenderFn) -> Result<String, Refusal> {
    let mut objects = Vec::from_iter((kind.after)(request.state, 0));
    objects.sort_by_key(|(_, name)| *name);
    let element = |(object, _)| Ok(json(&RequestContext { object, ..*request })?.trim_end().to_owned());
    Ok(format!("[{}]\n", objects.into_iter().map(element).collect::<Result<Vec<_>, Refusal>>()?.join(",\n")))
}

/// The `list` file of a kind whose columns are keys of its objects' `status` files.
pub(crate) fn table(
    request: &RequestContext<'_>,
    objects: impl Iterator<Item = u64>,
    status: RenderFn,
    columns: &[&str],
) -> Result<String, Refusal> {
    let mut table = Table::new(columns);
    for object in objects {
        let text = status(&RequestContext { object, ..*request })?;
        table.row(columns.iter().map(|key| kv::value(&text, key).unwrap_or_default().to_owned()));
    }
    Ok(table.print())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_get_their_types() {
        let types = Types {
            strings: "owner",
            numbers: "disk-size all",
            flags: "quorum",
            lists: "nodes users",
            repeated: "warning",
        };
        let status = "name 1e3\nleader -\nquorum no\ndisk-size 2K\nnodes a,b\nwarning a, b\nwarning c\nall 100000000000000000000\n";
        let expected = serde_json::json!({
            "name": "1e3", "leader": null, "owner": null, "quorum": false, "disk_size": 2048, "all": 1e20,
            "nodes": ["a", "b"], "users": [], "warnings": ["a, b", "c"],
        });
        assert_eq!(Value::Object(types.convert(status)), expected);
    }
}
