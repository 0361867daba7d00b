//! Reads `status` files, which have `key value` lines.

use super::failure::{Failure, at};
use blixard_ninep::client::Client;

pub(super) use blixard_text::kv::value as status_value;

/// The status of the node that the client is connected to.
pub(super) async fn own_node_status(client: &Client) -> Result<String, Failure> {
    let cluster = client.read_all("status").await.map_err(at("status"))?;
    let path = format!("nodes/{}/status", status_value(&String::from_utf8_lossy(&cluster), "node").unwrap_or("-"));
    Ok(String::from_utf8_lossy(&client.read_all(&path).await.map_err(at(&path))?).into_owned())
}
