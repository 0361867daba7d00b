//! `--json` for listings that the tree offers only as text.

use super::failure::Failure;
use super::output::print;
use blixard_text::size;
use serde_json::{Map, Value};

/// Prints an array with one element per line, as the tree's `json` files do.
pub(super) fn print_array(values: &[impl ToString]) -> Result<(), Failure> {
    let lines: Vec<String> = values.iter().map(ToString::to_string).collect();
    print(format!("[{}]\n", lines.join(",\n")).as_bytes())
}

/// The cluster's `status` file as an object. Counts are numbers, and `warnings` is an array.
pub(super) fn of_status(text: &str) -> Value {
    const COUNTS: &[&str] = &[
        "seq",
        "voters",
        "raft-voters",
        "vms",
        "vms-running",
        "vms-failed",
        "vms-degraded",
        "vms-unhealthy",
        "nodes-degraded",
        "nodes-unhealthy",
        "images",
        "jobs",
        "rules",
    ];
    let (mut object, mut warnings) = (Map::new(), Vec::new());
    for (key, value) in text.lines().map(|line| line.split_once(' ').unwrap_or((line, ""))) {
        let value = match (key, value) {
            ("warning", warning) => {
                warnings.push(Value::from(warning));
                continue;
            }
            (_, "-") => Value::Null,
            ("quorum" | "network-services" | "private" | "restrict-low-ports", answer) => Value::from(answer == "yes"),
            (_, count) if COUNTS.contains(&key) => Value::from(count.parse::<u64>().ok()),
            (_, text) => Value::from(text),
        };
        object.insert(key.replace('-', "_"), value);
    }
    object.insert("warnings".to_owned(), Value::Array(warnings));
    Value::Object(object)
}

/// The rows of `images/list` as objects, with the size in bytes.
pub(super) fn of_images(text: &str) -> Vec<Value> {
    let field = |(column, cell): (&str, &str)| {
        let value = match (column, cell) {
            ("nodes", "-") => Value::Array(Vec::new()),
            ("nodes", names) => names.split(',').collect(),
            (_, "-") => Value::Null,
            ("id", id) => Value::from(id.parse::<u64>().ok()),
            ("size", bytes) => Value::from(size::parse(bytes).ok()),
            (_, text) => Value::from(text),
        };
        (column.to_owned(), value)
    };
    let mut lines = text.lines();
    let heading = lines.next().unwrap_or_default();
    let object = |row: &str| Value::Object(heading.split_whitespace().zip(row.split_whitespace()).map(field).collect());
    lines.map(object).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn values_get_their_types() {
        let status = of_status("cluster 1e3\nleader -\nquorum no\nvms-running 2\nwarning a b\nwarning c\n");
        let expected =
            json!({"cluster": "1e3", "leader": null, "quorum": false, "vms_running": 2, "warnings": ["a b", "c"]});
        assert_eq!(status, expected);
        let images = of_images("name  id  size  nodes  owner\ntiny  1   2K    a,b    -\n");
        assert_eq!(images, [json!({"name": "tiny", "id": 1, "size": 2048, "nodes": ["a", "b"], "owner": null})]);
    }
}
