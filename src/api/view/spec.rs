//! The attributes of VMs and jobs. The node's attribute tables define them, so a view keeps all that it gets.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// A VM's attributes, which `vms/new` describes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct VmSpec(Map<String, Value>);

impl VmSpec {
    /// The image that it boots.
    pub fn image(&self) -> &str {
        self.0.get("image").and_then(Value::as_str).unwrap_or_default()
    }

    /// Its virtual CPUs.
    pub fn cpus(&self) -> u64 {
        self.0.get("cpus").and_then(Value::as_u64).unwrap_or_default()
    }

    /// The size of its guest's memory.
    pub fn memory(&self) -> u64 {
        self.0.get("memory").and_then(Value::as_u64).unwrap_or_default()
    }

    /// The size of its first disk, if it has one.
    pub fn disk(&self) -> Option<u64> {
        self.0.get("disk")?.as_u64()
    }

    /// None if it boots a kernel directly.
    pub fn firmware(&self) -> Option<&str> {
        self.0.get("firmware")?.as_str()
    }

    /// Its order among VMs that wait for capacity.
    pub fn priority(&self) -> u64 {
        self.0.get("priority").and_then(Value::as_u64).unwrap_or_default()
    }

    /// Whether deleting it and replacing its disk are refused.
    pub fn protect(&self) -> bool {
        self.0.get("protect") == Some(&Value::Bool(true))
    }

    /// Whether a fork's copies of volumes are deleted with it. None if that was never set.
    pub fn expire_volumes(&self) -> Option<bool> {
        self.0.get("expire_volumes")?.as_bool()
    }

    /// The words by which lists and commands select it.
    pub fn tags(&self) -> Vec<&str> {
        items(&self.0, "tags").filter_map(Value::as_str).collect()
    }

    /// The other users who may use it.
    pub fn users(&self) -> Vec<&str> {
        items(&self.0, "users").filter_map(Value::as_str).collect()
    }

    /// The names of the VMs that its start waits for.
    pub fn after(&self) -> Vec<&str> {
        items(&self.0, "after").filter_map(Value::as_str).collect()
    }

    /// Each `VOLUME:/PATH[:ro]` of a container.
    pub fn mounts(&self) -> Vec<&str> {
        items(&self.0, "mounts").filter_map(Value::as_str).collect()
    }

    /// The names of the secrets that its guest gets.
    pub fn secrets(&self) -> Vec<&str> {
        items(&self.0, "secrets").filter_map(|secret| secret.get("name")?.as_str()).collect()
    }

    /// Every attribute, including those of later releases.
    pub fn attributes(&self) -> &Map<String, Value> {
        &self.0
    }
}

impl From<Map<String, Value>> for VmSpec {
    fn from(attributes: Map<String, Value>) -> VmSpec {
        VmSpec(attributes)
    }
}

/// A job's attributes, which `jobs/new` describes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct JobSpec(Map<String, Value>);

impl JobSpec {
    /// Its program and the arguments.
    pub fn argv(&self) -> Vec<&str> {
        items(&self.0, "argv").filter_map(Value::as_str).collect()
    }

    /// The queue that it waits in.
    pub fn queue(&self) -> &str {
        self.0.get("queue").and_then(Value::as_str).unwrap_or_default()
    }

    /// The image that it runs in.
    pub fn image(&self) -> Option<&str> {
        self.0.get("image")?.as_str()
    }

    /// The existing VM that it runs in.
    pub fn vm(&self) -> Option<u64> {
        self.0.get("vm")?.as_u64()
    }

    /// Every attribute, including those of later releases.
    pub fn attributes(&self) -> &Map<String, Value> {
        &self.0
    }
}

impl From<Map<String, Value>> for JobSpec {
    fn from(attributes: Map<String, Value>) -> JobSpec {
        JobSpec(attributes)
    }
}

fn items<'a>(attributes: &'a Map<String, Value>, key: &str) -> impl Iterator<Item = &'a Value> {
    attributes.get(key).and_then(Value::as_array).into_iter().flatten()
}
