//! The content-addressed store for `file=` contents that do not fit into a spec.
//!
//! Specs have only the SHA-256, so a thousand forks share one copy. Every node has the store, as it has secrets, so no
//! start depends on another node. A periodic sweep removes what no VM refers to.
//!
//! A hash alone gives no right to the contents. Otherwise a user could confirm a guess of another's password.

use super::spec::GuestFile;
use crate::transaction::Transaction;
use crate::{AccessTarget, Command, Permission, Reply, State, Vm, VmSpec};
use blixard_text::attrs::shown;
use blixard_text::{Refusal, guest_file, hex, size};
use bytes::Bytes;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;

/// The most data in one log entry: half the limit of a record.
const CHUNK_BYTES: usize = 128 << 10;
/// How long an upload is kept without a VM. It outlasts the wait of a verb for a sleeping VM.
const CLAIM_MS: u64 = 600_000;
/// A sweep visits every VM.
const SWEEP_INTERVAL_MS: u64 = 60_000;
/// Every node keeps all uploads in memory.
const STORED_BYTES_MAX: usize = 128 << 20;
const USER_BYTES_MAX: usize = 16 << 20;
/// A smaller upload counts as this much, which also limits their number.
const CHARGED_BYTES_MIN: usize = 4 << 10;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Uploads {
    by_sha256: OrdMap<String, Upload>,
    next_sweep_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Upload {
    contents: Bytes,
    /// The users who have sent it lately, each with the time at which that claim ends.
    claims: OrdMap<String, u64>,
}

impl Uploads {
    /// The hash of these contents, and the commands that store them. Each needs an entry of its own.
    pub fn commands(contents: &[u8]) -> (String, Vec<Command>) {
        let mut hasher = Sha256::new();
        let mut commands = Vec::new();
        let mut prefix = None;
        for chunk in contents.chunks(CHUNK_BYTES) {
            commands.push(Command::Upload { prefix, chunk: Bytes::copy_from_slice(chunk) });
            hasher.update(chunk);
            prefix = Some(hex(hasher.clone().finalize()));
        }
        (hex(hasher.finalize()), commands)
    }

    /// The contents of a file, wherever they are. Those of a VM's files are always there.
    pub fn contents<'a>(&'a self, file: &'a GuestFile) -> Option<&'a Bytes> {
        match &file.upload {
            Some(sha256) => self.by_sha256.get(sha256).map(|upload| &upload.contents),
            None => Some(&file.contents),
        }
    }

    /// The same file in a form that does not depend on this cluster.
    pub fn inlined(&self, file: &GuestFile) -> GuestFile {
        match self.contents(file) {
            Some(contents) => GuestFile { place: file.place.clone(), contents: contents.clone(), upload: None },
            None => file.clone(),
        }
    }

    /// Whether it has all that the VM refers to.
    pub(super) fn has_all_of(&self, vm: &Vm) -> bool {
        hashes_of(vm).all(|sha256| self.by_sha256.contains_key(sha256))
    }

    fn claimed_by(&self, user: &str, sha256: &str) -> Option<&Upload> {
        self.by_sha256.get(sha256).filter(|upload| upload.claims.contains_key(user))
    }
}

fn hashes_in(spec: &VmSpec) -> impl Iterator<Item = &str> {
    spec.service.files.iter().filter_map(|file| file.upload.as_deref())
}

/// A guest that reboots gets the files that it was started with, and so does one that is loaded from saved memory.
fn hashes_of(vm: &Vm) -> impl Iterator<Item = &str> {
    let resumes = vm.power.resume.iter().chain(&vm.power.run.resumed).map(|resume| &resume.memory);
    let snapshots = vm.volume.snapshots.iter().filter_map(|snapshot| snapshot.memory.as_ref());
    let saved = resumes.chain(snapshots).map(|memory| &memory.spec);
    saved.chain(&vm.power.run.started_spec).chain([&vm.spec]).flat_map(|spec| hashes_in(spec))
}

/// The uploads that a rollback may need.
fn hashes_of_versions(vm: &Vm) -> impl Iterator<Item = &str> {
    let boots = vm.volume.snapshots.iter().flat_map(|snapshot| &snapshot.last_boot).chain(&vm.boot.last_boot);
    let files = boots.flat_map(|boot| &boot.settings).flat_map(|settings| &settings.service.files);
    files.filter_map(|file| file.upload.as_deref())
}

/// Stores the user's upload `prefix` followed by the chunk. The prefix then expires like any unused upload.
pub(crate) fn store_upload(tx: &mut Transaction<'_>, prefix: Option<&str>, chunk: &[u8]) -> Result<Reply, Refusal> {
    // What has expired must not count against the limits.
    sweep(tx.state);
    let user = tx.user();
    let mut contents = Vec::new();
    if let Some(prefix) = prefix {
        let Some(earlier) = tx.state.uploads.claimed_by(user, prefix) else {
            return Err(Refusal::not_found("the first part of the upload was not found; send the file again"));
        };
        contents.extend_from_slice(&earlier.contents);
    }
    contents.extend_from_slice(chunk);
    guest_file::check_file_size(contents.len())?;

    let sha256 = hex(Sha256::digest(&contents));
    let new = Upload { contents: Bytes::copy_from_slice(&contents), claims: OrdMap::new() };
    let until_ms = tx.cx.now.millis().saturating_add(CLAIM_MS);
    tx.state.uploads.by_sha256.entry(sha256).or_insert(new).claims.insert(user.to_owned(), until_ms);
    check_limits(tx.state, user)?;
    Ok(Reply::Done)
}

/// A user is charged for what they have sent lately, and for what their VMs refer to.
fn check_limits(state: &State, user: &str) -> Result<(), Refusal> {
    let own_vms = state.vms.iter().filter(|vm| *vm.owner == *user);
    let in_own_vms = BTreeSet::from_iter(own_vms.flat_map(|vm| hashes_of(vm).chain(hashes_of_versions(vm))));
    let (mut own_bytes, mut all_bytes) = (0, 0);
    for (sha256, upload) in &state.uploads.by_sha256 {
        let bytes = upload.contents.len().max(CHARGED_BYTES_MIN);
        all_bytes += bytes;
        if upload.claims.contains_key(user) || in_own_vms.contains(sha256.as_str()) {
            own_bytes += bytes;
        }
    }
    if own_bytes <= USER_BYTES_MAX && all_bytes <= STORED_BYTES_MAX {
        return Ok(());
    }
    let [per_user, in_all] = [USER_BYTES_MAX, STORED_BYTES_MAX].map(|bytes| size::print(bytes as u64));
    Err(Refusal::no_space(format!(
        "no capacity: uploaded files may take {per_user} per user and {in_all} in all; remove some from VMs; one that \
         no VM has is freed ten minutes after its upload"
    )))
}

/// Checks that the submitter may use each upload that the new spec adds, and the size of all its files.
pub(super) fn check_uploads(tx: &Transaction<'_>, old: Option<&VmSpec>, new: &VmSpec) -> Result<(), Refusal> {
    let mut total_bytes = 0;
    for file in &new.service.files {
        if let Some(sha256) = &file.upload {
            let is_kept = old.is_some_and(|old| hashes_in(old).any(|kept| kept == sha256));
            // The message is the same whether or not another user has these contents.
            if !is_kept && !may_use(tx.state, &tx.account(), sha256) {
                return Err(Refusal::not_found(format!(
                    "the upload for file={} was not found: send the file again; one that no VM has is kept for ten \
                     minutes",
                    shown(&file.place.path)
                )));
            }
        }
        total_bytes += tx.state.uploads.contents(file).map_or(0, Bytes::len);
    }
    guest_file::check_total_size(total_bytes)
}

/// True if the user has sent these contents, or can read them in a VM.
fn may_use(state: &State, user: &str, sha256: &str) -> bool {
    if state.uploads.claimed_by(user, sha256).is_some() {
        return true;
    }
    let mut holders = state.vms.iter().filter(|vm| hashes_of(vm).any(|held| held == sha256));
    holders.any(|vm| state.may(user, AccessTarget::Vm(vm.id), Permission::Use))
}

/// Runs before every entry. Lease renewals are entries, so an idle cluster has them too.
pub(crate) fn expire_uploads(state: &mut State) {
    if !state.uploads.by_sha256.is_empty() && state.now().millis() >= state.uploads.next_sweep_ms {
        sweep(state);
    }
}

fn sweep(state: &mut State) {
    let now_ms = state.now().millis();
    let in_use = BTreeSet::from_iter(state.vms.iter().flat_map(|vm| hashes_of(vm).chain(hashes_of_versions(vm))));
    let mut kept = OrdMap::new();
    for (sha256, upload) in &state.uploads.by_sha256 {
        let mut claims = OrdMap::new();
        for (user, until_ms) in upload.claims.iter().filter(|(_, until_ms)| **until_ms > now_ms) {
            claims.insert(user.clone(), *until_ms);
        }
        if !claims.is_empty() || in_use.contains(sha256.as_str()) {
            kept.insert(sha256.clone(), Upload { contents: upload.contents.clone(), claims });
        }
    }
    state.uploads = Uploads { by_sha256: kept, next_sweep_ms: now_ms.saturating_add(SWEEP_INTERVAL_MS) };
}
