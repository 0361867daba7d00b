//! The sender of webhooks. It runs on every node and sends while its node is the Raft leader, with one independent
//! worker per hook.

mod client;
mod destination;
mod error;
mod mail;
mod payload;
mod retry;
mod sentence;
mod worker;

pub use destination::check_hook_url;
pub use payload::message_id;

use super::secrets::KeyStore;
use blixard_engine::{Engine, EngineStopped};
use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Delivers the spooled messages of all hooks until `stop`.
///
/// # Errors
/// The engine has ended.
pub async fn send_hooks(engine: Engine, keys: Arc<KeyStore>, stop: CancellationToken) -> Result<(), EngineStopped> {
    let (mut changes, mut running, mut workers) =
        (engine.coalesced_changes(), BTreeSet::new(), FuturesUnordered::new());
    loop {
        changes.mark_seen();
        // A new leader notices its role at the next entry, such as the renewal of a lease.
        if !engine.state().hooks.is_empty() && worker::is_sender(&engine) {
            for id in engine.state().hooks.iter().map(|hook| hook.id).filter(|id| running.insert(*id)) {
                workers.push(worker::run(&engine, &keys, id).map(move |ended| (id, ended)));
            }
        }
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = changes.changed() => changed?,
            Some((id, ended)) = workers.next() => {
                ended?;
                running.remove(&id);
            }
        }
    }
}
