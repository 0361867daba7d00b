//! Fetches an image from the nodes that have it. A fetch resumes after the bytes that are already here, and the copy is
//! used only if its hash matches.

use super::import::storage_error;
use super::store::ImageStore;
use crate::engine::agent::report;
use crate::engine::state::{ActualState, Command, Image, NodeId, VmReport};
use crate::engine::storage::blobs::{BlobPin, BlobWriter};
use crate::text::Refusal;
use futures::TryStreamExt;
use std::time::Duration;

/// The first delay before a retry. It doubles up to [`RETRY_DELAY_MAX`].
const RETRY_DELAY: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(15);

/// Ends the message of a VM that waits for an image. The VM's actor clears the message by it.
pub(in crate::engine::agent) const STARTS_WITH_IMAGE: &str = "; the VM starts when the image has arrived";

/// The message of a VM that waits for an image.
pub(in crate::engine::agent) fn waiting_message(image: &str, detail: &str) -> String {
    format!("waiting for image '{image}', {detail}{STARTS_WITH_IMAGE}")
}

/// Tries until this node has the image. The reconciler aborts it when the image is no longer wanted.
pub(super) async fn run(store: &ImageStore, name: &str, sha256: &str) {
    let mut delay = RETRY_DELAY;
    for round in 0.. {
        let Some(image) = store.engine.state().image_named(name).cloned() else { return };
        match fetch(store, &image, round).await {
            Ok(_pin) => {
                let copy = Command::ImageCopy { name: name.to_owned(), sha256: sha256.to_owned(), present: true };
                if let Err(refusal) = report(&store.engine, &[copy]).await {
                    tracing::info!(image = name, %refusal, "the image changed while it was fetched");
                }
                return;
            }
            Err(refusal) => {
                tracing::warn!(image = name, %refusal, "cannot fetch the image; retrying");
                update_waiting_vms(store, name, &refusal).await;
            }
        }
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(RETRY_DELAY_MAX);
    }
}

async fn fetch(store: &ImageStore, image: &Image, round: usize) -> Result<BlobPin, Refusal> {
    let _slot = store.fetch_slots.acquire().await;
    let mut writer = store.blobs.resume(&image.sha256).await.map_err(storage_error)?;
    // Without a peer this only verifies a file that was found in the store.
    if writer.size_bytes() < image.size_bytes && !image.nodes.is_empty() {
        let (node, node_name) = choose_peer(store, image, round)?;
        tracing::info!(image = image.name, from = node_name, offset = writer.size_bytes(), "fetching an image");
        let copied = copy(store, image, node, writer).await;
        writer = copied.map_err(|refusal| Refusal::new(refusal.code, format!("from node '{node_name}': {refusal}")))?;
    }
    let blob = writer.finish().map_err(storage_error)?;
    if blob.sha256 != image.sha256 {
        return Err(Refusal::fault(format!("the copy is damaged: its sha256 is {}", blob.sha256)));
    }
    store.blobs.commit(blob).await.map_err(storage_error)
}

/// Takes the nodes that are up in turn, so that one bad copy does not block the fetch.
fn choose_peer(store: &ImageStore, image: &Image, round: usize) -> Result<(NodeId, String), Refusal> {
    let state = store.engine.state();
    let peers: Vec<_> = image.nodes.iter().filter_map(|id| state.node(*id)).filter(|node| node.is_live()).collect();
    let peer = round.checked_rem(peers.len()).and_then(|index| peers.get(index));
    peer.map(|node| (node.id, node.name.clone())).ok_or_else(|| Refusal::again("every node that has it is down"))
}

async fn copy(store: &ImageStore, image: &Image, node: NodeId, mut writer: BlobWriter) -> Result<BlobWriter, Refusal> {
    let mut chunks = (store.read_peer)(node, format!("images/{}/data", image.name), writer.size_bytes());
    while writer.size_bytes() < image.size_bytes {
        let chunk = chunks.try_next().await?.ok_or_else(|| Refusal::again("the file ended early"))?;
        writer = writer.append(chunk).await.map_err(storage_error)?;
    }
    Ok(writer)
}

async fn update_waiting_vms(store: &ImageStore, image: &str, refusal: &Refusal) {
    let message = waiting_message(image, &format!("which cannot be fetched yet: {refusal}"));
    let state = store.engine.state();
    let waiting = state.vms_on(store.node).filter(|vm| vm.actual == ActualState::Starting && vm.uses_image(image));
    let reports: Vec<Command> = waiting
        .filter(|vm| vm.error.as_deref() != Some(&message))
        .map(|vm| {
            let report = VmReport::Trouble { message: message.clone() };
            Command::VmReport { vm: vm.id, generation: vm.generation, report }
        })
        .collect();
    drop(state);
    for command in reports {
        if let Err(refusal) = report(&store.engine, &[command]).await {
            tracing::debug!(%refusal, "the VM no longer waits for the image");
        }
    }
}
