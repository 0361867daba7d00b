//! A session's side of requests that block: deferring them, flushing them, and replying when they end.

use super::error::RequestError;
use super::pending::{CompletedRequest, Listing, RequestFuture, RequestKind, RequestResult};
use super::responder::Responder;
use super::session::NinepSession;
use blixard_fs_tree::{Completion, DirEntry, Stat};
use blixard_ninep::frame::FrameWriter;
use blixard_ninep::{Dialect, Malformed, Reply};
use blixard_text::{Code, Refusal};
use futures::future::{Aborted, BoxFuture};
use std::task::{Context, Poll};

impl NinepSession {
    /// flush(5). The reply is sent once the old request has ended, or immediately if there is none. A request with side
    /// effects is not cancelled: the client must learn its outcome, so its reply precedes the Rflush.
    pub(super) fn flush(&mut self, oldtag: u16, responder: &mut Responder<'_>) -> Result<(), RequestError> {
        if self.pending.flush(oldtag, responder.tag) { Ok(()) } else { responder.send(&Reply::Flush {}) }
    }

    /// Defers a request until its future completes.
    pub(super) fn defer(
        &mut self,
        tag: u16,
        kind: RequestKind,
        fid: Option<u32>,
        work: RequestFuture,
    ) -> Result<(), RequestError> {
        if let Some(number) = fid {
            self.fids.get_mut(number)?.pending += 1;
        }
        self.pending.add(tag, kind, fid, work);
        Ok(())
    }

    /// Defers a Tgetattr or a Tstat until the file's size is known.
    pub(super) fn defer_stat(
        &mut self,
        tag: u16,
        stat: BoxFuture<'static, Result<Stat, Refusal>>,
        send: impl FnOnce(&Stat, &mut Responder<'_>) -> Result<(), RequestError> + Send + 'static,
    ) -> Result<(), RequestError> {
        self.check_can_defer(RequestKind::Stat)?;
        let work: RequestFuture = Box::pin(async move {
            let stat = stat.await?;
            Ok(RequestResult::Reply(Box::new(move |responder| send(&stat, responder))))
        });
        self.defer(tag, RequestKind::Stat, None, work)
    }

    /// Lists a directory once the entries that another node has for it are known.
    pub(super) fn list(&mut self, listing: Listing, responder: &mut Responder<'_>) -> Result<(), RequestError> {
        let directory = self.fids.get(listing.fid)?.directory()?;
        let asking = match self.tree.remote_entries(&directory.caller, directory.qid_path) {
            Completion::Now(remote) => return self.send_listing(listing, remote?, responder),
            Completion::Later(asking) => asking,
        };
        // As a read, it is cancelled with its fid.
        let kind = RequestKind::Read { count: 0 };
        self.check_can_defer(kind)?;
        let work: RequestFuture = Box::pin(async move { Ok(RequestResult::RemoteEntries(listing, asking.await?)) });
        self.defer(responder.tag, kind, Some(listing.fid), work)
    }

    fn send_listing(
        &mut self,
        Listing { fid, offset, count }: Listing,
        remote: Vec<DirEntry>,
        responder: &mut Responder<'_>,
    ) -> Result<(), RequestError> {
        if responder.dialect == Dialect::L {
            self.readdir(fid, offset, count, remote, responder)
        } else {
            self.read_directory(fid, offset, count, remote, responder)
        }
    }

    /// Checks that the limits allow this request to be deferred, in case it blocks.
    pub(super) fn check_can_defer(&self, kind: RequestKind) -> Result<(), RequestError> {
        self.pending.check_capacity(kind).map_err(RequestError::Frontend)
    }

    /// Replies to the next deferred request that has ended.
    pub fn poll_pending(&mut self, output: &mut FrameWriter, context: &mut Context<'_>) -> Poll<Result<(), Malformed>> {
        self.pending.poll_completed(context).map(|completed| self.complete(completed, output))
    }

    fn complete(&mut self, completed: CompletedRequest, output: &mut FrameWriter) -> Result<(), Malformed> {
        if let Some(number) = completed.fid {
            self.fids.finish_request(number);
        }
        let mut responder = Responder { dialect: self.dialect(), tag: completed.tag, output };
        let sent = match completed.result {
            Ok(Ok(result)) => self.send_result(result, completed.kind, completed.fid, &mut responder),
            Ok(Err(refusal)) => Err(RequestError::Tree(refusal)),
            // flush(5): the Rflush takes the place of a cancelled request's reply.
            Err(Aborted) if !completed.flushes.is_empty() => Ok(()),
            Err(Aborted) => {
                Err(RequestError::Incidental(Refusal::new(Code::Interrupted, "interrupted: the fid was clunked")))
            }
        };
        if let Err(failure) = sent {
            self.send_error(failure, &mut responder)?;
        }
        for flush in completed.flushes {
            responder.tag = flush;
            responder.reply(&Reply::Flush {})?;
        }
        Ok(())
    }

    fn send_result(
        &mut self,
        result: RequestResult,
        kind: RequestKind,
        fid: Option<u32>,
        responder: &mut Responder<'_>,
    ) -> Result<(), RequestError> {
        match (result, kind) {
            (RequestResult::Read(data), RequestKind::Read { count }) => {
                responder.send_file_read(data, count, || fid.is_some_and(|fid| self.fids.may_trace_data(fid)))
            }
            (RequestResult::Read(data), _) => responder.send_read(data, 0),
            (RequestResult::Wrote(count), _) => responder.send_write(count),
            (RequestResult::Removed, RequestKind::Unlinkat) => responder.send(&Reply::Unlinkat {}),
            (RequestResult::Removed, _) => responder.send(&Reply::Remove {}),
            (RequestResult::Reply(send), _) => send(responder),
            (RequestResult::RemoteEntries(listing, remote), _) => self.send_listing(listing, remote, responder),
        }
    }
}
