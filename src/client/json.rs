//! Reads the tree's `json` files.

use super::failure::{Failure, at};
use super::output::print;
use blixard_ninep::client::{Client, ClientError};
use blixard_ninep::linux::open;
use blixard_text::{Code, one_line};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Deserializer, Value};
use std::borrow::Cow;

/// The `json` of one object. A key may be a path, such as `spec/memory`.
#[derive(Debug, Default, Deserialize)]
pub struct Object(pub Value);

impl Object {
    /// `directory` is empty for the cluster.
    pub async fn read(client: &Client, directory: &str) -> Result<Object, Failure> {
        match client.read_all(&format!("{directory}/json")).await {
            // In an older release, only some kinds have the file.
            Err(error) if error.is_refused_with(Code::NotFound) => {
                Object::read_lines(client, &format!("{directory}/status")).await
            }
            read => read.and_then(|text| serde_json::from_slice(&text).map_err(malformed)).map_err(at(directory)),
        }
    }

    /// Reads a file of `key value` lines that has no JSON form. All values are strings.
    pub async fn read_lines(client: &Client, path: &str) -> Result<Object, Failure> {
        let text = client.read_all(path).await.map_err(at(path))?;
        let text = String::from_utf8_lossy(&text);
        let fields = text.lines().filter_map(|line| line.split_once(' '));
        Ok(Object(fields.map(|(key, value)| (key.replace('-', "_"), value)).collect()))
    }

    pub async fn read_if_exists(client: &Client, directory: &str) -> Result<Option<Object>, Failure> {
        match Object::read(client, directory).await {
            Err(Failure::At { error, .. }) if error.is_refused_with(Code::NotFound) => Ok(None),
            read => read.map(Some),
        }
    }

    pub async fn of_vm(client: &Client, vm: &str) -> Result<Object, Failure> {
        Object::read_if_exists(client, &format!("vms/{vm}")).await?.ok_or_else(|| Failure::no_vm(vm))
    }

    /// The node that the client is connected to.
    pub async fn of_own_node(client: &Client) -> Result<Object, Failure> {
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
pub async fn settle(client: &Client, directory: &str) -> Result<String, Failure> {
    let path = format!("{directory}/wait");
    let file = client.open(&path, open::READ_ONLY).await.map_err(at(&path))?;
    Ok(String::from_utf8_lossy(&file.read(0).await.map_err(at(&path))?).trim().to_owned())
}

fn malformed(error: impl std::fmt::Display) -> ClientError {
    ClientError::Protocol(format!("malformed JSON: {error}"))
}

/// Maps the objects of a kind as they arrive, because there may be a million.
pub async fn filter_map<T>(
    client: &Client,
    directory: &str,
    map: impl FnMut(Object) -> Option<T>,
) -> Result<Vec<T>, Failure> {
    filter_map_typed(client, directory, map).await
}

/// Like [`filter_map`], but parses each object as an `O`. That is faster if `O` has few of the keys.
pub async fn filter_map_typed<O: DeserializeOwned, T>(
    client: &Client,
    directory: &str,
    mut map: impl FnMut(O) -> Option<T>,
) -> Result<Vec<T>, Failure> {
    let path = format!("{directory}/json");
    let read = async {
        let file = client.open(&path, open::READ_ONLY).await?;
        let mut pending = file.read(0).await?.to_vec();
        let mut offset = pending.len() as u64;
        let mut mapped = Vec::new();
        loop {
            let parse = async {
                // The node renders the next part meanwhile.
                tokio::task::yield_now().await;
                take_objects(&mut pending, |object| mapped.extend(map(object)))
            };
            let (next, ()) = tokio::try_join!(file.read(offset), parse)?;
            if next.is_empty() {
                return if pending.trim_ascii() == b"]" { Ok(mapped) } else { Err(malformed("it ends early")) };
            }
            offset += next.len() as u64;
            pending.extend_from_slice(&next);
        }
    };
    read.await.map_err(at(&path))
}

/// Removes the complete objects from the start of a part of an array.
fn take_objects<O: DeserializeOwned>(text: &mut Vec<u8>, mut visit: impl FnMut(O)) -> Result<(), ClientError> {
    // In a value that it skips, serde_json reports a cut number such as `1.` as a syntax error.
    let may_end_in_number = text.last().is_some_and(|byte| b"+-.eE".contains(byte));
    let mut rest = text.as_slice();
    while let [first, after @ ..] = rest {
        let mut objects = Deserializer::from_slice(rest).into_iter();
        rest = match first {
            b'[' | b',' | b'\n' => after,
            b']' => break,
            _ => match objects.next() {
                Some(Ok(object)) => {
                    visit(object);
                    rest.get(objects.byte_offset()..).unwrap_or_default()
                }
                Some(Err(error)) if !error.is_eof() && !may_end_in_number => return Err(malformed(error)),
                _ => break,
            },
        };
    }
    *text = rest.to_vec();
    Ok(())
}

/// Prints an array with one element per line, as the tree's `json` files do.
pub fn print_array(values: &[impl ToString]) -> Result<(), Failure> {
    let lines: Vec<String> = values.iter().map(ToString::to_string).collect();
    print(format!("[{}]\n", lines.join(",\n")).as_bytes())
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_array_may_be_cut_anywhere() {
        let text = "[{\"a\":\"ä]\\u001b\"},\n{\"b\":[-1.5e+20,null,true]}]\n";
        let mut pending = Vec::new();
        let mut objects = Vec::new();
        for byte in text.bytes() {
            pending.push(byte);
            super::take_objects(&mut pending, |object: super::Object| objects.push(object.0)).unwrap();
        }
        assert_eq!(objects, serde_json::from_str::<Vec<serde_json::Value>>(text).unwrap());
        assert_eq!(pending, b"]\n");
    }

    #[test]
    fn a_read_may_end_inside_a_skipped_number() {
        let mut pending = Vec::new();
        let mut count = 0;
        for byte in br#"[{"a":-1.5},{"b":{},"c":1e3}]"# {
            pending.push(*byte);
            super::take_objects(&mut pending, |_: serde::de::IgnoredAny| count += 1).unwrap();
        }
        assert_eq!(count, 2);
    }
}
