//! Fetches an image from the nodes that have it. A fetch resumes after the bytes that are already here, and the copy is
//! used only if its hash matches.

use super::error::storage_error;
use super::store::ImageStore;
use blixard_engine::condition::Condition;
use blixard_engine::report;
use blixard_engine::storage::blobs::{BlobPin, BlobWriter};
use blixard_engine_state::{ActualState, Command, Image, NodeId};
use blixard_text::Refusal;
use blixard_util::backoff::Backoff;
use futures::TryStreamExt;
use std::time::Duration;

const FETCH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(15));

/// Tries until this node has the image. The reconciler aborts it when the image is no longer wanted.
pub(super) async fn run(store: &ImageStore, name: &str, sha256: &str) {
    let mut backoff = FETCH_BACKOFF;
    for round in 0.. {
        let Some(image) = store.engine.state().images.named(name).cloned() else { return };
        match fetch(store, &image, round).await {
            Ok(_pin) => {
                let copy = Command::ImageCopy {
                    name: name.to_owned(),
                    sha256: sha256.to_owned(),
                    present: true,
                    damaged: false,
                };
                if let Err(refusal) = report(&store.engine, &[copy]).await {
                    blixard_util::info!(image = name, %refusal, "the image changed while it was fetched");
                }
                return;
            }
            Err(refusal) => {
                blixard_util::warn!(image = name, %refusal, "cannot fetch the image; retrying");
                update_waiting_vms(store, name, &refusal).await;
            }
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

async fn fetch(store: &ImageStore, image: &Image, round: usize) -> Result<BlobPin, Refusal> {
    let _slot = store.fetch_slots.acquire().await;
    // A damaged file stays until a good one replaces it: most of it may be all that is left of its VMs' disks.
    let writer = match store.verifier.is_damaged(&image.sha256).await {
        true if image.nodes.is_empty() => return Err(Refusal::fault("the only copy is damaged")),
        true => store.blobs.writer(),
        false => store.blobs.resume(&image.sha256).await,
    };
    let mut writer = writer.map_err(storage_error)?;
    // Without a peer this only verifies a file that was found in the store.
    if writer.size_bytes() < image.size_bytes && !image.nodes.is_empty() {
        let (node, node_name) = choose_peer(store, image, round)?;
        blixard_util::info!(image = image.name, from = node_name, offset = writer.size_bytes(), "fetching an image");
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
    let peers: Vec<_> =
        image.nodes.iter().filter_map(|id| state.nodes.get(*id)).filter(|node| node.is_live()).collect();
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
    let condition = Condition::ImageFetchFailed { image: image.to_owned(), reason: refusal.to_string() };
    let state = store.engine.state();
    let waiting =
        state.vms.on_node(store.node).filter(|vm| vm.power.actual() == ActualState::Starting && vm.uses_image(image));
    let reports: Vec<Command> = waiting
        .filter(|vm| !condition.is_shown_by(vm))
        .map(|vm| Command::VmReport { vm: vm.id, generation: vm.power.generation(), report: condition.report() })
        .collect();
    drop(state);
    for command in reports {
        if let Err(refusal) = report(&store.engine, &[command]).await {
            blixard_util::debug!(%refusal, "the VM no longer waits for the image");
        }
    }
}
