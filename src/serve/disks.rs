//! The way to a VM's disk that another node has: that node's `vms/ID/disk`, which it gives to nodes.

use crate::engine::Engine;
use crate::engine::agent::DiskOf;
use crate::engine::state::{NodeId, VmId};
use crate::ninep::client::{Client, ClientError, File, Options};
use crate::ninep::linux::open;
use crate::ninep::removed::Removed;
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
    let engine = engine.clone();
    Arc::new(move |node, vm| {
        let (engine, identity) = (engine.clone(), identity.clone());
        let opened = async move { begin(&engine, &identity, node, vm).await };
        let pieces = stream::once(opened).flat_map(|opened| match opened {
            Ok(reading) => stream::try_unfold(reading, next).boxed(),
            Err(refusal) => stream::once(std::future::ready(Err(refusal))).boxed(),
        });
        pieces.boxed()
    })
}

async fn begin(engine: &Engine, identity: &Path, node: NodeId, vm: VmId) -> Result<Reading, Refusal> {
    let gone = || Refusal::new(Code::HostDown, format!("node {node} is not in this cluster any more"));
    let address = engine.state().node(node).map(|node| node.address.clone()).ok_or_else(gone)?;
    let dial: Dial = format!("tls!{address}").parse()?;
    let removed = Removed::new(engine.state().nodes_gone().collect());
    let options = Options { identity: Some(identity.to_owned()), removed, ..Options::default() };
    let line = Client::connect_with(&dial, &options).await.map_err(|error| refusal(&error))?;
    let file = line.open(&format!("vms/{vm}/disk"), open::READ_ONLY).await.map_err(|error| refusal(&error))?;
    Ok(Reading { file, _line: line, offset: 0 })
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
