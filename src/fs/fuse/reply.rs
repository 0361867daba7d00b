//! Replies to the kernel: at once if the result is available, otherwise from a task.
//!
//! fuser does not report a failed reply. The kernel waits for the reply to every request that it has handed over, even
//! if the caller is killed, so a reply fails only once the connection has ended. The end of the session then releases
//! all open files and inodes, including those that the kernel never learned of.

use super::blocked::BlockedRequests;
use super::mountable::Mountable;
use super::signals;
use super::spawn::spawn_eagerly;
use blixard_fs_tree::Completion;
use blixard_text::{Code, Refusal};
use blixard_util::task::TaskKind;
use fuser::{Errno, Request};
use std::sync::Arc;
use tokio::runtime::Handle as Runtime;
use tokio_util::sync::CancellationToken;

static REQUEST: TaskKind = TaskKind::new("fuse-request");

/// A pending reply of any type.
pub(super) trait Reply: Send + 'static {
    fn fail(self, errno: Errno);
}

macro_rules! impl_reply {
    ($($reply:ident),*) => {$(
        impl Reply for fuser::$reply {
            fn fail(self, errno: Errno) {
                self.error(errno);
            }
        }
    )*};
}

impl_reply!(
    ReplyAttr,
    ReplyCreate,
    ReplyData,
    ReplyDirectory,
    ReplyEmpty,
    ReplyEntry,
    ReplyOpen,
    ReplyStatfs,
    ReplyWrite
);

/// Determines whether a signal cancels a request, and which errno it fails with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// May block indefinitely, so most signals cancel it.
    Read,
    /// Has no side effects and completes within seconds. Only a fatal signal cancels it.
    Query,
    /// A write to a file that has O_NONBLOCK set.
    NonblockingWrite,
    /// Completes within seconds, and cannot be undone once it has started.
    Other,
}

impl RequestKind {
    fn errno(self, code: Code) -> Errno {
        match (self, code) {
            // Files are always writable for poll(2), so on EAGAIN a writer such as Go's runtime would spin or hang.
            (RequestKind::NonblockingWrite, Code::Again) => Errno::EBUSY,
            _ => Errno::from_i32(code.errno()),
        }
    }

    /// Resolves when a signal for the calling thread ends the request.
    async fn ended_by_signal(self, interrupted: &CancellationToken, thread: u32) {
        interrupted.cancelled().await;
        match self {
            RequestKind::Read => signals::ending_read(thread).await,
            RequestKind::Query => signals::fatal(thread).await,
            RequestKind::NonblockingWrite | RequestKind::Other => std::future::pending().await,
        }
    }

    /// The error of a cancelled request. A program retries on EINTR, which would apply a change twice.
    fn cancel_code(self) -> Code {
        match self {
            RequestKind::Read | RequestKind::Query => Code::Interrupted,
            RequestKind::NonblockingWrite | RequestKind::Other => Code::TimedOut,
        }
    }
}

/// The caller's uid. It is absent only on an idmapped mount, which this file system does not allow.
pub(super) fn uid(request: &Request) -> u32 {
    request.uid().unwrap_or(u32::MAX)
}

/// Turns the results of tree operations into replies.
pub(super) struct Responder {
    /// The tree that records errors, if it has an `err`.
    pub(super) mounted: Option<Arc<dyn Mountable>>,
    pub(super) runtime: Runtime,
    pub(super) blocked: Arc<BlockedRequests>,
}

impl Responder {
    /// Passes a successful result to `send`, or replies with the errno.
    pub(super) fn respond<T: Send + 'static, R: Reply>(
        &self,
        request: &Request,
        kind: RequestKind,
        result: Completion<T>,
        reply: R,
        send: impl FnOnce(R, T) + Send + 'static,
    ) {
        let finish = move |result: Result<T, Code>| match result {
            Ok(value) => send(reply, value),
            Err(code) => reply.fail(kind.errno(code)),
        };
        let future = match result {
            Completion::Now(result) => return finish(result.map_err(|refusal| refusal.code)),
            Completion::Later(future) => future,
        };
        let (id, uid, thread) = (request.request_id().0, uid(request), request.pid());
        let events = match self.blocked.register(id, uid) {
            Ok(events) => events,
            Err(held) => {
                let refusal = Refusal::again(format!(
                    "busy: you already have {held} blocked requests; the remaining slots are reserved for other users"
                ));
                if let Some(mounted) = &self.mounted {
                    mounted.record_error(uid, &refusal);
                }
                return finish(Err(refusal.code));
            }
        };
        let blocked = self.blocked.clone();
        let work = async move {
            tokio::select! {
                result = future => result.map_err(|refusal| refusal.code),
                () = events.unmounted.cancelled() => Err(kind.cancel_code()),
                () = kind.ended_by_signal(&events.interrupted, thread) => Err(kind.cancel_code()),
            }
        };
        spawn_eagerly(&REQUEST, &self.runtime, work, move |ended| {
            blocked.unregister(id);
            finish(ended.unwrap_or(Err(Code::Fault)));
        });
    }
}
