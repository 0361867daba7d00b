//! Reads VM disks and images from other nodes, through `vms/ID/disk` and `images/NAME/data` of their trees.

use crate::engine::Engine;
use crate::engine::agent::{DiskOf, PeerReader};
use crate::engine::state::NodeId;
use crate::ninep::client::{Client, ClientError, File, Options};
use crate::ninep::linux::open;
use crate::ninep::tls::revoked_nodes::Removed;
use crate::text::{Code, Dial, Refusal};
use bytes::Bytes;
use futures::{StreamExt, stream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How long the other node may take for a piece: its disk may be busy.
const PIECE_WITHIN: Duration = Duration::from_secs(60);

/// An open disk; the connection lasts as long.
struct Reading {
    file: File,
    _line: Client,
    offset: u64,
}

/// See [`DiskOf`]. `identity` is this node's.
pub(super) fn way(engine: &Engine, identity: PathBuf) -> DiskOf {
    let read = peer_reader(engine, identity);
    Arc::new(move |node, vm| read(node, format!("vms/{vm}/disk"), 0))
}

/// See [`PeerReader`]. `identity` is this node's.
pub(super) fn peer_reader(engine: &Engine, identity: PathBuf) -> PeerReader {
    let engine = engine.clone();
    Arc::new(move |node, path, offset| {
        let (engine, identity) = (engine.clone(), identity.clone());
        let opened = async move { begin(&engine, &identity, node, &path, offset).await };
        let pieces = stream::once(opened).flat_map(|opened| match opened {
            Ok(reading) => stream::try_unfold(reading, next).boxed(),
            Err(refusal) => stream::once(std::future::ready(Err(refusal))).boxed(),
        });
        pieces.boxed()
    })
}

async fn begin(engine: &Engine, identity: &Path, node: NodeId, path: &str, offset: u64) -> Result<Reading, Refusal> {
    let gone = || Refusal::new(Code::HostDown, format!("node {node} is not in this cluster any more"));
    let address = engine.state().node(node).map(|node| node.address.clone()).ok_or_else(gone)?;
    let dial: Dial = format!("tls!{address}").parse()?;
    let removed = Removed::new(engine.state().nodes_gone().collect());
    let options = Options { identity: Some(identity.to_owned()), removed, ..Options::default() };
    let line = Client::connect_with(&dial, &options).await.map_err(|error| refusal(&error))?;
    let file = line.open(path, open::READ_ONLY).await.map_err(|error| refusal(&error))?;
    Ok(Reading { file, _line: line, offset })
}

/// The next piece; None at the end.
async fn next(mut reading: Reading) -> Result<Option<(Bytes, Reading)>, Refusal> {
    let piece = reading.file.read_some(reading.offset, u32::MAX, Some(PIECE_WITHIN)).await;
    let piece = piece.map_err(|error| refusal(&error))?;
    reading.offset += piece.len() as u64;
    Ok(Some((piece, reading)).filter(|(piece, _)| !piece.is_empty()))
}

fn refusal(error: &ClientError) -> Refusal {
    Refusal::new(Code::HostDown, error.to_string())
}
