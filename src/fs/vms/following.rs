//! A stream of a VM's process that follows the VM through live migrations, by opening it again on each new node.

use crate::core::handles::OpenContext;
use crate::core::table::RequestContext;
use blixard_engine_state::{State, VmId};
use blixard_fs_tree::{AUTH_BY_NODE, Completion, Handle, OpenMode};
use blixard_text::{Code, Refusal};
use blixard_util::backoff::Backoff;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long the new node may refuse the stream. It can learn of the switch-over later than this one.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(5);
const REOPEN_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// Opens the stream on the node that has the VM.
type Opener = fn(&RequestContext<'_>, OpenMode) -> Result<Arc<dyn Handle>, Refusal>;

/// The stream on one node.
#[derive(Clone)]
struct Attachment {
    handle: Arc<dyn Handle>,
    migration_epoch: u64,
    /// None for the first node.
    reopened: Option<Instant>,
}

struct FollowingStream {
    open: OpenContext,
    mode: OpenMode,
    opener: Opener,
    attachment: Mutex<Attachment>,
}

struct FollowingHandle(Arc<FollowingStream>);

pub(super) fn open(request: &RequestContext<'_>, mode: OpenMode, opener: Opener) -> Result<Arc<dyn Handle>, Refusal> {
    let handle = opener(request, mode)?;
    // The node that forwarded the request follows the VM.
    if request.caller.authenticated_by == AUTH_BY_NODE {
        return Ok(handle);
    }
    let migration_epoch = migration_epoch(request.state, request.object);
    let attachment = Mutex::new(Attachment { handle, migration_epoch, reopened: None });
    let stream = FollowingStream { open: OpenContext::of(request), mode, opener, attachment };
    Ok(Arc::new(FollowingHandle(Arc::new(stream))))
}

fn migration_epoch(state: &State, vm: u64) -> u64 {
    state.vms.get(VmId(vm)).map_or(0, |vm| vm.power.run().migration_epoch)
}

impl FollowingStream {
    /// Runs a read or a write, and repeats it on the new node if a migration has ended it.
    async fn run<T>(
        &self,
        operation: impl Fn(&dyn Handle) -> Completion<T>,
        is_end: impl Fn(&T) -> bool,
    ) -> Result<T, Refusal> {
        let mut backoff = REOPEN_BACKOFF;
        loop {
            let attachment = self.open.record_error(self.attachment())?;
            let result = operation(&*attachment.handle).resolve().await;
            let has_ended = match &result {
                Ok(value) => is_end(value),
                Err(refusal) => matches!(refusal.code, Code::Busy | Code::HostDown),
            };
            if !has_ended {
                return result;
            }
            if self.has_migrated_since(attachment.migration_epoch).await {
                continue;
            }
            if result.is_ok() || attachment.reopened.is_none_or(|at| at.elapsed() > REOPEN_TIMEOUT) {
                return result;
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// The stream on the VM's present node.
    fn attachment(&self) -> Result<Attachment, Refusal> {
        let state = self.open.server.state();
        let migration_epoch = migration_epoch(&state, self.open.object);
        let mut attachment = self.attachment.lock();
        if migration_epoch > attachment.migration_epoch {
            let handle = (self.opener)(&self.open.request(&state), self.mode)?;
            *attachment = Attachment { handle, migration_epoch, reopened: Some(Instant::now()) };
        }
        Ok(attachment.clone())
    }

    async fn has_migrated_since(&self, epoch: u64) -> bool {
        let (server, vm) = (&self.open.server, self.open.object);
        if server.state().vms.get(VmId(vm)).is_some_and(|vm| vm.operations.migration().is_some()) {
            // The source may have learned of the switch-over first. Without a quorum, the local state has to do.
            let _synced = server.engine().sync().await;
        }
        migration_epoch(&server.state(), vm) > epoch
    }
}

impl Handle for FollowingHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        if count == 0 {
            return Completion::Now(Ok(Bytes::new()));
        }
        let stream = self.0.clone();
        Completion::Later(Box::pin(async move {
            stream.run(|handle| handle.read(offset, count), |data| data.is_empty() && !stream.mode.nonblock).await
        }))
    }

    fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        let stream = self.0.clone();
        let write = move |handle: &dyn Handle| handle.write(offset, data.clone());
        Completion::Later(Box::pin(async move { stream.run(write, |_| false).await }))
    }
}
