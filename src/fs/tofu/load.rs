//! Loading a version: fetch its parts, decrypt, decompress and verify it. No byte is returned before all are verified.

use super::lookup::command;
use super::memory::Reservation;
use super::versions::unique_name;
use crate::access::privacy::is_node;
use crate::core::handles::OpenContext;
use crate::forward::members::{members_to_try, read_on_any_member};
use blixard_engine::storage::archive::Archive;
use blixard_engine_services::secrets::StateKey;
use blixard_engine_state::Principal;
use blixard_engine_state::tofu::{TofuVerb, Version};
use blixard_text::{Code, Refusal};
use blixard_util::blocking;
use bytes::Bytes;
use sha2::{Digest, Sha256};

/// A state in memory.
#[derive(Default)]
pub(super) struct Loaded {
    pub(super) document: Bytes,
    _reservation: Reservation,
}

pub(super) async fn load(open: &OpenContext, workspace: &str, version: &Version) -> Result<Loaded, Refusal> {
    let mut reservation = Reservation::default();
    reservation.cover(open, version.summary.size_bytes as usize).await?;
    let document = match open.server.engine().archive() {
        Some(archive) => match load_local(open, archive, workspace, version).await {
            // The local error is the one that names the cause.
            Err(local) if can_ask_peer(open) => load_remote(open, workspace, version).await.map_err(|_remote| local)?,
            loaded => loaded?,
        },
        None => load_remote(open, workspace, version).await?,
    };
    Ok(Loaded { document: document.into(), _reservation: reservation })
}

/// A node's request is never passed on, or two members with damaged copies would ask each other without end.
fn can_ask_peer(open: &OpenContext) -> bool {
    !is_node(&open.caller) && members_to_try(&open.server.state()).len() > 1
}

async fn load_local(
    open: &OpenContext,
    archive: &Archive,
    workspace: &str,
    version: &Version,
) -> Result<Vec<u8>, Refusal> {
    let key = data_key(open, workspace, version).await?;
    let mut parts = Vec::new();
    for index in 0..version.parts {
        match archive.part(version.blob, index).await {
            Ok(Some(part)) => parts.push(part),
            Err(refusal) => {
                // The archive has found this damage itself, and has started the repair.
                if refusal.code == Code::Fault {
                    emit_damaged(open, workspace, version).await;
                }
                return Err(refusal);
            }
            Ok(None) => {
                check_still_kept(open, workspace, version).await?;
                return Err(report_damage(open, archive, workspace, version, "a part is missing").await);
            }
        }
    }
    let expected = version.clone();
    match blocking::run(move || unpack(&key, parts, &expected)).await.map_err(Refusal::fault)? {
        Ok(document) => Ok(document),
        Err(reason) => Err(report_damage(open, archive, workspace, version, reason).await),
    }
}

async fn data_key(open: &OpenContext, workspace: &str, version: &Version) -> Result<StateKey, Refusal> {
    let keys = open.server.key_store().ok_or_else(|| Refusal::fault("this node has no key store"))?;
    let id = &version.data_key.key_id;
    let ring = keys.ring_with(id).await?;
    if ring.get(id).is_none() {
        return Err(Refusal::fault(format!(
            "the state cannot be decrypted: no node has the cluster key {id}; restore it from an export of the keys"
        )));
    }
    Ok(StateKey::of(&ring, workspace, version)?)
}

fn unpack(key: &StateKey, parts: Vec<Bytes>, version: &Version) -> Result<Vec<u8>, &'static str> {
    let mut compressed = Vec::with_capacity(version.stored_bytes as usize);
    for (index, part) in (0..).zip(parts) {
        compressed.extend_from_slice(&key.open(index, &part).map_err(|_| "a part fails authentication")?);
    }
    let document = zstd::bulk::decompress(&compressed, version.summary.size_bytes as usize);
    document.ok().filter(|document| is_content_of(version, document)).ok_or("its content does not match its SHA-256")
}

fn is_content_of(version: &Version, document: &[u8]) -> bool {
    <[u8; 32]>::from(Sha256::digest(document)) == version.summary.sha256
}

/// Tells a version that was dropped during the read from one that is damaged.
async fn check_still_kept(open: &OpenContext, workspace: &str, version: &Version) -> Result<(), Refusal> {
    open.server.engine().sync().await?;
    let state = open.server.engine().state();
    let kept = state.workspaces.named(workspace).and_then(|workspace| workspace.versions.get(version.number));
    kept.filter(|kept| kept.blob == version.blob).map(drop).ok_or_else(dropped)
}

fn dropped() -> Refusal {
    Refusal::again("busy: the version was dropped while it was being read; try again")
}

/// Starts a repair, emits an event, and returns the reader's error.
async fn report_damage(
    open: &OpenContext,
    archive: &Archive,
    workspace: &str,
    version: &Version,
    reason: &str,
) -> Refusal {
    let message = format!("this node's copy of tofu/{workspace}/history/{} is damaged: {reason}", unique_name(version));
    archive.report_damage(message.clone());
    emit_damaged(open, workspace, version).await;
    Refusal::fault(format!("{message}; read it on another node, or restore a backup"))
}

async fn emit_damaged(open: &OpenContext, workspace: &str, version: &Version) {
    let event = command(workspace, TofuVerb::Damaged { version: version.number });
    if let Err(refusal) = open.server.engine().submit(Principal::Agent, vec![event]).await {
        blixard_util::warn!(%refusal, "cannot emit the event for a damaged state");
    }
}

/// Reads the version from a member, for a node whose archive is absent or cannot supply it.
async fn load_remote(open: &OpenContext, workspace: &str, version: &Version) -> Result<Vec<u8>, Refusal> {
    let path = format!("tofu/{workspace}/history/{}/state", unique_name(version));
    let document = read_on_any_member(&open.server, &path).await?;
    let expected = version.clone();
    let verified = blocking::run(move || is_content_of(&expected, &document).then_some(document));
    // The workspace has been removed and created again.
    verified.await.map_err(Refusal::fault)?.ok_or_else(dropped)
}
