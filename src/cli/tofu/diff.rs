//! Compares two OpenTofu states by address. Values are compared and never printed, because they may be secrets.

use blixard_text::one_line;
use serde::Deserialize;
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Deserialize)]
struct Document {
    version: Option<u64>,
    encryption_version: Option<String>,
    #[serde(default)]
    resources: Vec<Resource>,
    #[serde(default)]
    outputs: Map<String, Value>,
}

#[derive(Deserialize)]
struct Resource {
    module: Option<String>,
    mode: String,
    #[serde(rename = "type")]
    kind: String,
    name: String,
    #[serde(default)]
    instances: Vec<Value>,
}

impl Resource {
    /// The address as `tofu state list` prints it.
    fn address_of(&self, instance: &Value) -> String {
        let module = self.module.as_ref().map(|module| format!("{module}.")).unwrap_or_default();
        let mode = if self.mode == "data" { "data." } else { "" };
        let index = instance.get("index_key").map(|key| format!("[{key}]")).unwrap_or_default();
        let deposed = instance.get("deposed").and_then(Value::as_str);
        let deposed = deposed.map(|key| format!(" (deposed {key})")).unwrap_or_default();
        format!("{module}{mode}{}.{}{index}{deposed}", self.kind, self.name)
    }
}

/// A state's resource instances and outputs, by address.
#[derive(Debug)]
pub(super) struct Inventory(BTreeMap<String, Value>);

impl Inventory {
    /// The error completes a sentence about the state.
    pub(super) fn of(document: &[u8]) -> Result<Inventory, String> {
        let document: Document = serde_json::from_slice(document)
            .map_err(|error| format!("has an unexpected structure at line {}", error.line()))?;
        if document.encryption_version.is_some() {
            return Err("was encrypted by OpenTofu, with a key that the cluster lacks, so it cannot be compared".into());
        }
        if document.version != Some(4) {
            return Err("has a format from before Terraform 0.12, which cannot be compared".into());
        }
        let mut items: BTreeMap<String, Value> =
            document.outputs.into_iter().map(|(name, value)| (format!("output.{name}"), value)).collect();
        for mut resource in document.resources {
            let instances = std::mem::take(&mut resource.instances);
            items.extend(instances.into_iter().map(|instance| (resource.address_of(&instance), instance)));
        }
        Ok(Inventory(items))
    }

    /// One line for each address that differs.
    pub(super) fn changes_to(&self, newer: &Inventory) -> String {
        let addresses: BTreeSet<&String> = self.0.keys().chain(newer.0.keys()).collect();
        let line = |address: &String| {
            let change = match (self.0.get(address), newer.0.get(address)) {
                (old, new) if old == new => return None,
                (None, _) => "added",
                (_, None) => "removed",
                _ => "changed",
            };
            Some(format!("{change:<7} {}\n", one_line(address)))
        };
        addresses.into_iter().filter_map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn inventory(password: &str, instances: Value) -> Inventory {
        let resources = json!([
            {"mode": "managed", "type": "vm", "name": "web", "instances": instances},
            {"module": "module.db", "mode": "data", "type": "key", "name": "a", "instances": [{"id": password}]},
        ]);
        let outputs = json!({"password": {"value": password}, "same": {"value": 1}});
        let document = json!({"version": 4, "outputs": outputs, "resources": resources});
        Inventory::of(document.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn changes_are_listed_by_address() {
        let old = inventory("hunter2", json!([{"index_key": 0}, {"index_key": 1}]));
        let new =
            inventory("hunter3", json!([{"index_key": "a"}, {"index_key": 1, "deposed": "f0"}, {"index_key": 1}]));
        let expected = "changed module.db.data.key.a\nchanged output.password\nadded   vm.web[\"a\"]\n\
                        removed vm.web[0]\nadded   vm.web[1] (deposed f0)\n";
        assert_eq!(old.changes_to(&new), expected);
        assert_eq!(new.changes_to(&new), "");
    }

    #[test]
    fn states_that_cannot_be_compared_are_explained() {
        for (document, reason) in [
            (r#"{"serial":1,"encrypted_data":"AA==","encryption_version":"v0"}"#, "encrypted by OpenTofu"),
            (r#"{"version":3,"modules":[]}"#, "before Terraform 0.12"),
            (r#"{"version":4,"resources":"hunter2"}"#, "unexpected structure at line 1"),
        ] {
            let message = Inventory::of(document.as_bytes()).unwrap_err();
            assert!(message.contains(reason) && !message.contains("hunter2"), "{message}");
        }
    }
}
