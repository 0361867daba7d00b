//! Opening a file: chooses the handle for its contents, and wraps it in the checks that all open files share.

use super::call;
use super::clone_file::CloneHandle;
use super::command_files::CtlHandle;
use super::handles::{OpenContext, not_open_for};
use super::lines::{LineFile, Purpose};
use super::permissions::{ReadGrant, check_open, check_write, recheck_write};
use super::qid::QidParts;
use super::replaceable;
use super::resolve::Resolved;
use super::server::Server;
use super::table::{BlobFile, FileContent, FileDef, RequestContext};
use super::text_files::TextHandle;
use crate::access::open_quota::QuotaGuard;
use crate::forward;
use blixard_engine_state::{AccessTarget, Permission};
use blixard_fs_tree::error_replay::ErrorReplay;
use blixard_fs_tree::{
    ABORT_OFFSET, BlockingKind, Caller, Completion, END_LINE_OFFSET, FileKind, Handle, OpenMode, OpenedFile, QidPath,
    Writes, gone,
};
use blixard_text::{Code, Refusal};
use bytes::Bytes;
use std::sync::Arc;

pub(super) fn open(server: &Server, caller: &Caller, qid_path: QidPath, mode: OpenMode) -> Result<OpenedFile, Refusal> {
    let state = server.state();
    let file = match server.resolve(&state, caller, qid_path)? {
        Resolved::KindFile(_, file) | Resolved::File(file, _) => file,
        Resolved::Link(_) => return Err(Refusal::invalid("invalid path: this is a link")),
        _ => return Err(Refusal::new(Code::IsDirectory, "invalid open: this is a directory")),
    };
    check_open(server, &state, caller, file, qid_path, mode)?;
    let request = RequestContext::new(server, &state, caller, QidParts::unpack(qid_path));
    let quota = acquire_quota(&request)?.map(Arc::new);
    let opened = open_unguarded(&request, qid_path, file, mode, quota.as_ref())
        .map_err(|refusal| server.record_error_at(caller, qid_path, refusal))?;
    let (handle, open, error_replay) = (opened.handle, OpenContext::of(&request), Arc::default());
    let grant = ReadGrant::new(&state, caller, file, qid_path);
    let takes_lines = opened.takes_lines;
    let handle =
        Arc::new(GuardedHandle { handle, open, grant, qid_path, mode, takes_lines, _quota: quota, error_replay });
    Ok(OpenedFile { handle, ..opened })
}

/// Only uploads have a size to change. For other files this just checks the permission, so that `O_TRUNC` works.
pub(super) fn truncate(server: &Server, caller: &Caller, qid_path: QidPath, size: u64) -> Result<(), Refusal> {
    let state = server.state();
    let (Resolved::KindFile(_, file) | Resolved::File(file, _)) = server.resolve(&state, caller, qid_path)? else {
        return Err(Refusal::new(Code::IsDirectory, "invalid truncation: this is a directory"));
    };
    check_write(server, &state, caller, file, qid_path)?;
    let request = RequestContext::new(server, &state, caller, QidParts::unpack(qid_path));
    match file.content {
        FileContent::Blob(BlobFile { truncate: Some(truncate), .. }) => truncate(&request, size),
        _ => {
            let recorded = server.truncations().record(caller, qid_path, size);
            recorded.map_err(|refusal| server.record_error_at(caller, qid_path, refusal))?;
        }
    }
    Ok(())
}

fn open_unguarded(
    request: &RequestContext<'_>,
    qid_path: QidPath,
    file: &'static FileDef,
    mode: OpenMode,
    quota: Option<&Arc<QuotaGuard>>,
) -> Result<OpenedFile, Refusal> {
    if let FileContent::NodeLocal(_) = file.content
        && let Some(handle) = forward::open_vm_file(request, file.name, mode, forward::READ_TIMEOUT)?
    {
        return Ok(OpenedFile { handle, stream: true, takes_lines: false });
    }
    let text = || TextHandle::new(request, qid_path, file, quota.cloned());
    let mut purpose =
        if file.behaviour.blocking == Some(BlockingKind::Reply) { Purpose::Calls } else { Purpose::Requests };
    let handle: Arc<dyn Handle> = match &file.content {
        FileContent::Text(_) | FileContent::Listing(_) | FileContent::Live(_) | FileContent::NodeLocal(_) => {
            Arc::new(text())
        }
        FileContent::Blob(blob) => (blob.open)(request, mode)?,
        FileContent::WriteOnly(open) => open(request, mode)?,
        FileContent::Ctl(verbs) | FileContent::LiveCtl(_, verbs) => Arc::new(CtlHandle::new(text(), verbs)),
        FileContent::Call(definition) => call::open(request, definition, mode)?,
        FileContent::Replaceable(definition) => replaceable::open(text(), definition, mode),
        FileContent::New(clone_file) => {
            let kind = request.server.layout().kind(QidParts::unpack(qid_path).kind).ok_or_else(gone)?;
            let new = Arc::new(CloneHandle::new(OpenContext::of(request), kind, clone_file, mode));
            purpose = if mode.read { Purpose::Creation(new.clone()) } else { Purpose::BulkCreation(new.clone()) };
            new
        }
        FileContent::Stream(stream, _)
        | FileContent::AdminOnly(stream, _)
        | FileContent::Restricted(stream)
        | FileContent::Export(stream) => stream(request, mode)?,
    };
    // cp(1) seeks over the holes of a sparse file.
    let stream = file.kind() == FileKind::Stream && !(mode.write && matches!(file.content, FileContent::Restricted(_)));
    let takes_lines = mode.write && file.behaviour.writes.takes_lines();
    if mode.write && file.behaviour.writes == Writes::Lines {
        let handle = Arc::new(LineFile::new(handle, OpenContext::of(request), purpose));
        return Ok(OpenedFile { handle, stream, takes_lines });
    }
    Ok(OpenedFile { handle, stream, takes_lines })
}

/// Charges an open to the user's quota. Admins are exempt.
fn acquire_quota(request: &RequestContext<'_>) -> Result<Option<QuotaGuard>, Refusal> {
    if request.state.may(&request.caller.user, AccessTarget::Cluster, Permission::Administer) {
        return Ok(None);
    }
    let quota = request.server.open_quota().acquire(request.caller);
    quota.map(Some).map_err(|refusal| request.server.record_error_at(request.caller, request.file, refusal))
}

/// Wraps every handle. Enforces the open mode, and rechecks permission on each read and write.
struct GuardedHandle {
    handle: Arc<dyn Handle>,
    open: OpenContext,
    grant: ReadGrant,
    qid_path: QidPath,
    mode: OpenMode,
    takes_lines: bool,
    /// Holds a slot of the user's open file quota until the close.
    _quota: Option<Arc<QuotaGuard>>,
    error_replay: Arc<ErrorReplay>,
}

impl Handle for GuardedHandle {
    fn abort_upload(&self) {
        self.handle.abort_upload();
    }

    fn is_confidential(&self) -> bool {
        self.handle.is_confidential()
    }

    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        if !self.mode.read {
            return Completion::Now(Err(not_open_for("reading")));
        }
        if let Err(refusal) = self.grant.recheck(&self.open.server, &self.open.caller) {
            return Completion::Now(Err(refusal));
        }
        match self.handle.read(offset, count) {
            Completion::Now(data) => Completion::Now(data),
            Completion::Later(wait) => {
                let (open, grant) = (self.open.clone(), self.grant);
                // Permissions may have changed during the wait.
                Completion::Later(Box::pin(async move {
                    let data = tokio::select! {
                        biased;
                        data = wait => data?,
                        refusal = grant.revoked(&open.server, &open.caller) => return Err(refusal),
                    };
                    grant.recheck(&open.server, &open.caller).map(|()| data)
                }))
            }
        }
    }

    fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        if !self.mode.write {
            return Completion::Now(self.open.record_error(Err(not_open_for("writing"))));
        }
        if offset == ABORT_OFFSET && data.is_empty() {
            self.abort_upload();
            return Completion::Now(Ok(0));
        }
        // A close must succeed after a line has deleted the file, so only an unfinished line is checked again.
        if offset == END_LINE_OFFSET && data.is_empty() {
            return if self.takes_lines { self.handle.write(offset, data) } else { Completion::Now(Ok(0)) };
        }
        if let Err(refusal) = recheck_write(&self.open.server, &self.open.caller, self.qid_path) {
            self.handle.abort_upload();
            return Completion::Now(Err(refusal));
        }
        if let Some(refusal) = self.error_replay.replay(&data) {
            return Completion::Now(Err(refusal));
        }
        let error_replay = self.error_replay.clone();
        match self.handle.write(offset, data.clone()) {
            Completion::Now(written) => Completion::Now(error_replay.record(&data, written)),
            Completion::Later(writing) => {
                Completion::Later(Box::pin(async move { error_replay.record(&data, writing.await) }))
            }
        }
    }
}
