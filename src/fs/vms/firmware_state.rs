//! `vms/ID/efivars` and `vms/ID/tpm`: the UEFI variable store and the TPM's state. Each is empty until the VM has one.
//!
//! A store's header has its length. The write that completes it replaces the file, and so can report a failure.

use super::render;
use crate::core::commit::{self, End, Progress, Sink, WriteError};
use crate::core::handles::OpenContext;
use crate::core::table::RequestContext;
use crate::core::truncations::SPARSE_ADVICE;
use crate::forward;
use blixard_engine::local::vm_disks::{FIRMWARE_STATE_BYTES_MAX, FirmwareState};
use blixard_engine_state::VmId;
use blixard_engine_state::operation::check_replaceable;
use blixard_fs_tree::{Completion, Handle, OpenMode, gone};
use blixard_text::{Refusal, message, size};
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::Mutex;

/// The part of an `EFI_FIRMWARE_VOLUME_HEADER` that has the length and the signature.
const HEADER_BYTES: usize = 44;
const LENGTH_OFFSET: usize = 32;
const SIGNATURE: &[u8] = b"_FVH";
/// swtpm's file has no length, so it gets a header of the same form.
const TPM_SIGNATURE: &[u8] = b"_TPM";
/// What the file `tpm`, and so a backup, has before the contents of swtpm's file.
pub const TPM_HEADER_BYTES: usize = HEADER_BYTES;

struct StateSink {
    open: OpenContext,
    kind: FirmwareState,
    written: Vec<u8>,
}

pub(super) fn open(
    request: &RequestContext<'_>,
    kind: FirmwareState,
    mode: OpenMode,
) -> Result<Arc<dyn Handle>, Refusal> {
    render::vm(request)?;
    if let Some(forwarded) = forward::open_at_disk(request, format_of(kind).0, mode)? {
        return Ok(forwarded);
    }
    let open = OpenContext::of(request);
    let sink = StateSink { open: open.clone(), kind, written: Vec::new() };
    let unread = Arc::default();
    Ok(commit::open(open.clone(), sink, move |_, count| {
        Completion::Later(Box::pin(read(open.clone(), kind, Arc::clone(&unread), count)))
    }))
}

/// The file's name, the signature in its header, and what it holds.
fn format_of(kind: FirmwareState) -> (&'static str, &'static [u8], &'static str) {
    match kind {
        FirmwareState::UefiVars => ("efivars", SIGNATURE, "UEFI variables"),
        FirmwareState::Tpm => ("tpm", TPM_SIGNATURE, "TPM state"),
    }
}

/// Whether these bytes are a whole store. Fails if they cannot become one.
fn is_complete(kind: FirmwareState, bytes: &[u8]) -> Result<bool, Refusal> {
    let (file, expected, contents) = format_of(kind);
    let Some(header) = bytes.get(LENGTH_OFFSET..HEADER_BYTES) else { return Ok(false) };
    match header.split_first_chunk().map(|(length, signature)| (u64::from_le_bytes(*length), signature)) {
        Some((length, signature))
            if signature == expected && (bytes.len() as u64..=FIRMWARE_STATE_BYTES_MAX).contains(&length) =>
        {
            Ok(length == bytes.len() as u64)
        }
        _ => Err(Refusal::invalid(format!(
            "invalid {contents}: expected one whole file of at most {}, as read from a VM's {file}",
            size::print(FIRMWARE_STATE_BYTES_MAX)
        ))),
    }
}

/// Refuses a write to a VM of a kernel image at once, however short the write is.
fn check_has_firmware(open: &OpenContext) -> Result<(), Refusal> {
    match open.server.state().vms.get(VmId(open.object)) {
        Some(vm) if !vm.boot.has_firmware() => Err(Refusal::invalid(message!(
            "invalid write: vm ",
            vm.id,
            " has a kernel image, and so no UEFI variables or TPM"
        ))),
        _ => Ok(()),
    }
}

async fn replace(open: &OpenContext, kind: FirmwareState, store: &[u8]) -> Result<(), Refusal> {
    let store = if kind == FirmwareState::Tpm { store.get(HEADER_BYTES..).unwrap_or_default() } else { store };
    let id = VmId(open.object);
    // Another node may have forwarded this write right after it changed the VM.
    open.server.engine().sync().await?;
    let vm = open.server.state().vms.get(id).cloned().ok_or_else(gone)?;
    check_replaceable(&open.server.state(), &vm)?;
    let disks = open.server.host().disks();
    match disks.filter(|_| vm.boot.has_firmware() && vm.disk_node() == Some(open.server.node())) {
        Some(disks) => disks.replace_firmware_state(id, kind, store).await,
        None => Err(Refusal::invalid(message!(
            "invalid write: vm ",
            id,
            " needs a disk image, and a disk on a node; start it or write its disk first"
        ))),
    }
}

/// `unread` is the rest of the store, once a read has loaded it.
async fn read(
    open: OpenContext,
    kind: FirmwareState,
    unread: Arc<Mutex<Option<Bytes>>>,
    count: usize,
) -> Result<Bytes, Refusal> {
    let mut unread = unread.lock().await;
    if unread.is_none()
        && let Some(disks) = open.server.host().disks()
    {
        let mut store = open.record_error(disks.firmware_state(VmId(open.object), kind).await)?;
        if kind == FirmwareState::Tpm && !store.is_empty() {
            let length = (HEADER_BYTES + store.len()) as u64;
            store = [&[0; LENGTH_OFFSET][..], &length.to_le_bytes(), TPM_SIGNATURE, &store].concat();
        }
        *unread = Some(store.into());
    }
    Ok(unread.as_mut().map(|rest| rest.split_to(count.min(rest.len()))).unwrap_or_default())
}

/// After an error the writer can start again, because only a header passes for the start of a store.
impl Sink for StateSink {
    async fn write(&mut self, _offset: u64, data: Bytes) -> Result<Progress, WriteError> {
        check_has_firmware(&self.open)?;
        self.written.extend_from_slice(&data);
        let checked = is_complete(self.kind, &self.written).inspect_err(|_| self.written.clear());
        Ok(if checked.map_err(WriteError::Resumable)? { Progress::Complete } else { Progress::Accepted })
    }

    async fn commit(&mut self) -> Result<(), WriteError> {
        replace(&self.open, self.kind, &std::mem::take(&mut self.written)).await.map_err(WriteError::Resumable)
    }

    async fn confirm(&mut self) -> Result<(), Refusal> {
        self.check_nothing_is_left()
    }

    fn cancelled(&self) -> Option<Refusal> {
        None
    }

    fn close(&mut self, _end: End) -> Result<(), Refusal> {
        self.check_nothing_is_left()
    }
}

impl StateSink {
    fn check_nothing_is_left(&self) -> Result<(), Refusal> {
        if self.written.is_empty() {
            return Ok(());
        }
        let (_, _, contents) = format_of(self.kind);
        Err(Refusal::invalid(format!("invalid {contents}: the file is truncated; nothing was saved; {SPARSE_ADVICE}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_is_complete_at_the_length_in_its_header() {
        let store = |length: u64| [&[0; 32][..], &length.to_le_bytes(), SIGNATURE, &[0; 56]].concat();
        assert_eq!(is_complete(FirmwareState::UefiVars, &store(100)), Ok(true));
        assert_eq!(is_complete(FirmwareState::UefiVars, &store(100)[..10]), Ok(false));
        assert_eq!(is_complete(FirmwareState::UefiVars, &store(101)), Ok(false));
        for invalid in [store(99), store(FIRMWARE_STATE_BYTES_MAX + 1), vec![b'x'; 100]] {
            assert!(is_complete(FirmwareState::UefiVars, &invalid).is_err());
        }
    }
}
