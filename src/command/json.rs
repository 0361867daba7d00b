//! Reads the tree's `json` files.

use super::failure::{Failure, at};
use blixard_client::Cluster;
use blixard_ninep::client::ClientError;
use blixard_ninep::linux::open;
use blixard_text::{Code, one_line};
use serde::Deserialize;
use serde_json::Value;
use std::borrow::Cow;

/// The `json` of one object. A key may be a path, such as `spec/memory`.
#[derive(Debug, Default, Deserialize)]
pub struct Object(pub Value);

impl Object {
    /// `directory` is empty for the cluster.
    pub async fn read(client: &Cluster, directory: &str) -> Result<Object, Failure> {
        match client.ninep().read_all(&format!("{directory}/json")).await {
            // In an older release, only some kinds have the file.
            Err(error) if error.is_refused_with(Code::NotFound) => {
                Object::read_lines(client, &format!("{directory}/status")).await
            }
            read => read.and_then(|text| serde_json::from_slice(&text).map_err(malformed)).map_err(at(directory)),
        }
    }

    /// Reads a file of `key value` lines that has no JSON form. All values are strings.
    pub async fn read_lines(client: &Cluster, path: &str) -> Result<Object, Failure> {
        let text = client.read(path).await?;
        let text = String::from_utf8_lossy(&text);
        let fields = text.lines().filter_map(|line| line.split_once(' '));
        Ok(Object(fields.map(|(key, value)| (key.replace('-', "_"), value)).collect()))
    }

    pub async fn read_if_exists(client: &Cluster, directory: &str) -> Result<Option<Object>, Failure> {
        match Object::read(client, directory).await {
            Err(Failure::At { error, .. }) if error.is_refused_with(Code::NotFound) => Ok(None),
            read => read.map(Some),
        }
    }

    pub async fn of_vm(client: &Cluster, vm: &str) -> Result<Object, Failure> {
        Object::read_if_exists(client, &format!("vms/{vm}")).await?.ok_or_else(|| Failure::no_vm(vm))
    }

    /// The node that the client is connected to.
    pub async fn of_own_node(client: &Cluster) -> Result<Object, Failure> {
        Object::read(client, &format!("nodes/{}", Object::read(client, "").await?.get("node"))).await
    }

    pub fn value(&self, key: &str) -> &Value {
        key.split('/').try_fold(&self.0, |value, key| value.get(key)).unwrap_or(&Value::Null)
    }

    pub fn text(&self, key: &str) -> Option<&str> {
        self.value(key).as_str()
    }

    /// Empty if the key has no text.
    pub fn get(&self, key: &str) -> &str {
        self.text(key).unwrap_or_default()
    }

    /// A text that may come from a guest or another user, made safe for a terminal.
    pub fn message(&self, key: &str) -> Cow<'_, str> {
        one_line(self.get(key))
    }

    pub fn number(&self, key: &str) -> Option<u64> {
        self.value(key).as_u64()
    }

    pub fn words(&self, key: &str) -> Vec<&str> {
        self.value(key).as_array().into_iter().flatten().filter_map(Value::as_str).collect()
    }

    pub fn id(&self) -> String {
        self.value("id").to_string()
    }

    /// Its name, or its number if it has none.
    pub fn label(&self) -> String {
        self.text("name").map_or_else(|| self.id(), str::to_owned)
    }

    /// The names of a VM's snapshots, oldest first.
    pub fn snapshots(&self) -> Vec<&str> {
        let snapshots = self.value("snapshots").as_array().into_iter().flatten();
        snapshots.filter_map(|snapshot| snapshot.get("name")?.as_str()).collect()
    }
}

/// Blocks on the `wait` file of an object's directory, and returns the state.
pub async fn settle(client: &Cluster, directory: &str) -> Result<String, Failure> {
    let path = format!("{directory}/wait");
    let file = client.ninep().open(&path, open::READ_ONLY).await.map_err(at(&path))?;
    Ok(String::from_utf8_lossy(&file.read(0).await.map_err(at(&path))?).trim().to_owned())
}

fn malformed(error: impl std::fmt::Display) -> ClientError {
    ClientError::Protocol(format!("malformed JSON: {error}"))
}
