//! Reads disks, volumes and images from other nodes, through their trees.

use blixard_engine::Engine;
use blixard_engine_agent::OpenRemoteDisk;
use blixard_engine_services::images::PeerReader;
use blixard_engine_state::{DiskKey, NodeId};
use blixard_ninep::client::{Client, ClientError, ClientFile, ClientOptions};
use blixard_ninep::linux::open;
use blixard_ninep::tls::revoked_nodes::RevokedNodes;
use blixard_text::{Code, Dial, Refusal};
use bytes::Bytes;
use futures::{StreamExt, stream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The timeout for one chunk. The remote node's disk may be busy.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// An open remote file and the connection that it needs.
struct RemoteRead {
    file: ClientFile,
    _client: Client,
    offset: u64,
}

/// Creates the [`OpenRemoteDisk`] callback. `identity` is the path of this node's identity.
pub(super) fn disk_reader(engine: &Engine, identity: PathBuf) -> OpenRemoteDisk {
    let read = peer_reader(engine, identity);
    let engine = engine.clone();
    Arc::new(move |node, disk| match disk {
        DiskKey::Root(vm) => read(node, format!("vms/{vm}/disk"), 0),
        DiskKey::Named(id) => match engine.state().volumes.existing(id) {
            Ok(volume) => read(node, format!("volumes/{}/data", volume.name), 0),
            Err(refusal) => stream::iter([Err(refusal)]).boxed(),
        },
    })
}

/// Creates the [`PeerReader`] callback. `identity` is the path of this node's identity.
pub(super) fn peer_reader(engine: &Engine, identity: PathBuf) -> PeerReader {
    let engine = engine.clone();
    Arc::new(move |node, path, offset| {
        let (engine, identity) = (engine.clone(), identity.clone());
        let opened = async move { open_remote(&engine, &identity, node, &path, offset).await };
        let chunks = stream::once(opened).flat_map(|opened| match opened {
            Ok(reading) => stream::try_unfold(reading, next_chunk).boxed(),
            Err(refusal) => stream::once(std::future::ready(Err(refusal))).boxed(),
        });
        chunks.boxed()
    })
}

async fn open_remote(
    engine: &Engine,
    identity: &Path,
    node: NodeId,
    path: &str,
    offset: u64,
) -> Result<RemoteRead, Refusal> {
    let client = connect(engine, identity, node, false).await?;
    let file = client.open(path, open::READ_ONLY).await.map_err(|error| refusal(&error))?;
    Ok(RemoteRead { file, _client: client, offset })
}

/// Connects to another node's tree as this node.
pub(super) async fn connect(
    engine: &Engine,
    identity: &Path,
    node: NodeId,
    large_messages: bool,
) -> Result<Client, Refusal> {
    let gone = || Refusal::new(Code::HostDown, format!("node {node} is no longer in this cluster"));
    let address = engine.state().nodes.get(node).map(|node| node.address.clone()).ok_or_else(gone)?;
    let dial: Dial = format!("tls!{address}").parse()?;
    let removed = RevokedNodes::new(engine.state().nodes.removed_ids().collect());
    let identity = Some(identity.to_owned());
    let options = ClientOptions { identity, removed, large_messages, ..ClientOptions::default() };
    Client::connect_with(&dial, &options).await.map_err(|error| refusal(&error))
}

/// Reads the next chunk; None at end of file.
async fn next_chunk(mut reading: RemoteRead) -> Result<Option<(Bytes, RemoteRead)>, Refusal> {
    let chunk = reading.file.read_some(reading.offset, u32::MAX, Some(CHUNK_TIMEOUT)).await;
    let chunk = chunk.map_err(|error| refusal(&error))?;
    reading.offset += chunk.len() as u64;
    Ok(Some((chunk, reading)).filter(|(chunk, _)| !chunk.is_empty()))
}

fn refusal(error: &ClientError) -> Refusal {
    Refusal::new(Code::HostDown, error.to_string())
}
