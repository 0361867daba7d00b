//! FUSE request dispatch: translates each kernel request into an operation on the mounted tree.

use super::blocked::BlockedRequests;
use super::files::FileTable;
use super::mountable::{Attributes, LookupEntry, Mountable, ReaddirBuffer};
use crate::fs::core::tree::{Completion, CreateKind, OpenMode, OpenedFile};
use crate::text::{Code, Refusal};
use async_task::Runnable;
use bytes::Bytes;
use polyfuse::reply::{AttrOut, EntryOut, FileAttr, OpenOut, StatfsOut, WriteOut};
use polyfuse::{Operation, Request, op};
use rustix::fs::OFlags;
use rustix::io::Errno;
use std::ffi::OsStr;
use std::io::{self, BufRead};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle as Runtime;

/// The I/O size that `stat` recommends, which is also the limit of one write.
pub(super) const BLOCK_BYTES: u32 = 64 * 1024;
/// FOPEN_STREAM of linux/fuse.h: the file has no offset. polyfuse has no setter for this bit of fuse_open_out.
const OPEN_STREAM: u32 = 1 << 4;
/// Reads and writes bypass the page cache (FOPEN_DIRECT_IO).
const OPEN_DIRECT: u32 = 1 << 0;
/// How long the kernel may cache a stable directory entry. A file removed in the meantime fails at stat or open; the
/// expiry lets the kernel forget it.
const ENTRY_TTL: Duration = Duration::from_secs(3600);

/// The state shared by all request threads.
pub(super) struct FuseFrontend {
    mounted: Arc<dyn Mountable>,
    runtime: Runtime,
    files: Arc<FileTable>,
    waiting: Arc<BlockedRequests>,
}

fn errno(refusal: &Refusal) -> i32 {
    refusal.code.errno()
}

fn utf8_name(name: &OsStr) -> Result<&str, Refusal> {
    name.to_str().ok_or_else(|| Refusal::not_found("the name was not found: it is not UTF-8"))
}

/// Runs `act` on the name, or fails if it is not UTF-8.
fn with_utf8_name<T>(name: &OsStr, act: impl FnOnce(&str) -> Completion<T>) -> Completion<T> {
    utf8_name(name).map_or_else(|refusal| Completion::Now(Err(refusal)), act)
}

fn not_open<T>() -> Completion<T> {
    Completion::Now(Err(Refusal::new(Code::BadFile, "not open")))
}

/// The number of bytes to read. The kernel splits a long read(2) into several requests, and sends the next whenever one
/// is filled. A stream with no more data would then block a reader that already has some. So a stream never fills a
/// request that may be part of a longer read.
fn read_count(size: u32, stream: bool) -> usize {
    let count = if stream { size.min(BLOCK_BYTES) } else { size };
    usize::try_from(count).unwrap_or(0)
}

/// struct fuse_open_out of linux/fuse.h.
fn open_out(number: u64, stream: bool) -> [u8; 16] {
    let flags = OPEN_DIRECT | if stream { OPEN_STREAM } else { 0 };
    let mut out = [0; 16];
    let (fh, rest) = out.split_at_mut(8);
    fh.copy_from_slice(&number.to_ne_bytes());
    if let Some((open_flags, _padding)) = rest.split_at_mut_checked(4) {
        open_flags.copy_from_slice(&flags.to_ne_bytes());
    }
    out
}

fn fill_attr(attr: &mut FileAttr, attributes: &Attributes) {
    attr.ino(attributes.inode);
    attr.size(attributes.size);
    attr.mode(attributes.mode);
    attr.nlink(attributes.links);
    attr.uid(attributes.uid);
    attr.gid(attributes.gid);
    attr.blksize(BLOCK_BYTES);
    attr.blocks(attributes.size.div_ceil(512));
    attr.atime(attributes.modified);
    attr.mtime(attributes.modified);
    attr.ctime(attributes.modified);
}

fn send_attributes(request: &Request, attributes: &Attributes) -> io::Result<()> {
    let mut out = AttrOut::default();
    fill_attr(out.attr(), attributes);
    request.reply(out)
}

fn open_mode(flags: u32) -> OpenMode {
    let flags = OFlags::from_bits_retain(flags);
    let access = flags & OFlags::ACCMODE;
    OpenMode {
        read: access != OFlags::WRONLY,
        write: access == OFlags::WRONLY || access == OFlags::RDWR,
        truncate: flags.contains(OFlags::TRUNC),
        append: flags.contains(OFlags::APPEND),
        nonblock: flags.contains(OFlags::NONBLOCK),
    }
}

fn access(request: &Request, attributes: &Attributes, mask: u32) -> io::Result<()> {
    // R_OK, W_OK and X_OK are the bits of "others" in a mode.
    let allowed = attributes.mode & mask & 0o7 == mask & 0o7;
    if allowed { request.reply(()) } else { request.reply_error(Errno::ACCESS.raw_os_error()) }
}

/// The directory, name and type of file that a request would create. All such requests are rejected.
fn creation_target<'a, T>(operation: &'a Operation<'_, T>) -> Option<(u64, &'a OsStr, CreateKind)> {
    Some(match operation {
        Operation::Create(op) => (op.parent(), op.name(), CreateKind::File),
        Operation::Mkdir(op) => (op.parent(), op.name(), CreateKind::Directory),
        Operation::Mknod(op) => (op.parent(), op.name(), CreateKind::Special),
        Operation::Symlink(op) => (op.parent(), op.name(), CreateKind::Link),
        Operation::Link(op) => (op.newparent(), op.newname(), CreateKind::Link),
        Operation::Rename(op) => (op.newparent(), op.newname(), CreateKind::Rename),
        _ => return None,
    })
}

impl FuseFrontend {
    pub(super) fn new(mounted: Arc<dyn Mountable>, runtime: Runtime) -> FuseFrontend {
        FuseFrontend { mounted, runtime, files: Arc::default(), waiting: Arc::default() }
    }

    pub(super) fn interrupt_all(&self) {
        self.waiting.interrupt_all();
    }

    /// Serves a request, immediately or in a task.
    pub(super) fn handle(&self, request: Request) {
        if let Err(error) = self.dispatch(request) {
            // ENOENT: the caller was interrupted and is no longer waiting.
            if error.raw_os_error() != Some(Errno::NOENT.raw_os_error()) {
                tracing::warn!(%error, "cannot send a FUSE reply");
            }
        }
    }

    fn dispatch(&self, request: Request) -> io::Result<()> {
        let operation = match request.operation() {
            Ok(operation) => operation,
            Err(_malformed) => return request.reply_error(Errno::INVAL.raw_os_error()),
        };
        let uid = request.uid();
        if let Some((directory, name, creation)) = creation_target(&operation) {
            let answer = self.mounted.refuse_create(uid, directory, &name.to_string_lossy(), creation);
            return self.reply(request, answer, |_, never| match never {});
        }
        match operation {
            Operation::Lookup(op) => {
                let answer = with_utf8_name(op.name(), |name| self.mounted.lookup(uid, op.parent(), name));
                self.reply_entry(request, answer)
            }
            Operation::Getattr(op) => {
                let answer = self.mounted.attributes(uid, op.ino());
                self.reply(request, answer, |request, attributes| send_attributes(request, &attributes))
            }
            Operation::Setattr(op) => {
                let answer = self.set_attributes(uid, &op);
                self.reply(request, answer, |request, attributes| send_attributes(request, &attributes))
            }
            Operation::Readlink(op) => {
                let answer = self.mounted.readlink(uid, op.ino());
                self.reply(request, answer, |request, target: String| request.reply(target.as_bytes()))
            }
            Operation::Opendir(op) => {
                let answer = self.mounted.open_directory(uid, op.ino());
                self.open_directory(request, answer)
            }
            Operation::Readdir(op) => {
                let listing = ReaddirBuffer::new(op.size());
                let answer = self.mounted.readdir(uid, op.ino(), op.fh(), op.offset(), listing);
                self.reply(request, answer, |request, listing: ReaddirBuffer| request.reply(listing.into_reply()))
            }
            Operation::Open(op) => {
                let answer = self.mounted.open(uid, op.ino(), open_mode(op.flags()));
                self.open(request, answer)
            }
            Operation::Read(op) => {
                let answer = match self.files.get(op.fh()) {
                    Some((handle, stream)) => handle.read(op.offset(), read_count(op.size(), stream)),
                    None => not_open(),
                };
                self.reply(request, answer, |request, data: Bytes| request.reply(&data[..]))
            }
            Operation::Write(op, mut data) => {
                let answer = match (self.files.get(op.fh()), data.fill_buf()) {
                    (Some((handle, _)), Ok(data)) => handle.write(op.offset(), Bytes::copy_from_slice(data)),
                    _ => not_open(),
                };
                self.reply(request, answer, |request, length: usize| {
                    let mut out = WriteOut::default();
                    out.size(u32::try_from(length).unwrap_or(u32::MAX));
                    request.reply(out)
                })
            }
            Operation::Release(op) => {
                self.files.close(op.fh());
                request.reply(())
            }
            Operation::Releasedir(op) => {
                self.mounted.close_directory(op.fh());
                request.reply(())
            }
            // Each write reports its own result, so a close has nothing to report. ENOSYS stops the kernel from sending
            // more flushes.
            Operation::Flush(_) => request.reply_error(Errno::NOSYS.raw_os_error()),
            Operation::Fsync(_) | Operation::Fsyncdir(_) => request.reply(()),
            Operation::Unlink(op) => {
                let answer = with_utf8_name(op.name(), |name| self.mounted.remove(uid, op.parent(), name, false));
                self.reply(request, answer, |request, ()| request.reply(()))
            }
            Operation::Rmdir(op) => {
                let answer = with_utf8_name(op.name(), |name| self.mounted.remove(uid, op.parent(), name, true));
                self.reply(request, answer, |request, ()| request.reply(()))
            }
            Operation::Access(op) => {
                let (answer, mask) = (self.mounted.attributes(uid, op.ino()), op.mask());
                self.reply(request, answer, move |request, attributes| access(request, &attributes, mask))
            }
            Operation::Statfs(_) => self.statfs(request),
            Operation::Interrupt(op) => match self.waiting.interrupt(op.unique()) {
                true => Ok(()),
                // Another thread may be about to register the request. On EAGAIN the kernel resends the interrupt while
                // the request is pending.
                false => request.reply_error(Errno::AGAIN.raw_os_error()),
            },
            Operation::Forget(forgets) => {
                forgets.as_ref().iter().for_each(|forget| self.mounted.forget(forget.ino(), forget.nlookup()));
                Ok(())
            }
            Operation::NotifyReply(..) => Ok(()),
            // The kernel either falls back or reports the operation as unsupported.
            _ => request.reply_error(Errno::NOSYS.raw_os_error()),
        }
    }

    /// Replies immediately, or spawns a task that waits for the result.
    fn reply<T: Send + 'static>(
        &self,
        request: Request,
        answer: Completion<T>,
        send: impl FnOnce(&Request, T) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        // On EAGAIN a non-blocking writer, such as Go's runtime, waits in poll(2) for a readiness notification that
        // would never come.
        let is_nonblocking_write =
            matches!(request.operation(), Ok(Operation::Write(op, _)) if open_mode(op.flags()).nonblock);
        let errno = move |refusal: &Refusal| match refusal.code {
            Code::Again if is_nonblocking_write => Errno::BUSY.raw_os_error(),
            _ => errno(refusal),
        };
        let future = match answer {
            Completion::Now(Ok(value)) => return send(&request, value),
            Completion::Now(Err(refusal)) => return request.reply_error(errno(&refusal)),
            Completion::Later(future) => future,
        };
        let unique = request.unique();
        // Other requests complete within seconds, and a change that has started cannot be undone.
        let interruptible = matches!(request.operation(), Ok(Operation::Read(_)));
        // Unmounting cancels all requests. A program retries on EINTR, which would apply a change twice, so only
        // side-effect-free requests get it.
        let cancel_code = match request.operation() {
            Ok(Operation::Read(_) | Operation::Lookup(_) | Operation::Getattr(_) | Operation::Open(_)) => {
                Code::Interrupted
            }
            _ => Code::TimedOut,
        };
        let interrupted = match self.waiting.register(unique, request.uid(), interruptible) {
            Ok(interrupted) => interrupted,
            Err(held) => {
                let message = format!(
                    "busy: you already have {held} blocked requests; the remaining slots are reserved for other users"
                );
                let refusal = Refusal::again(message);
                self.mounted.record_error(request.uid(), &refusal);
                return request.reply_error(errno(&refusal));
            }
        };
        let waiting = self.waiting.clone();
        let work = async move {
            let result = tokio::select! {
                result = future => result,
                () = interrupted.cancelled() => Err(Refusal::new(cancel_code, "interrupted")),
            };
            waiting.unregister(unique);
            let sent = match result {
                Ok(value) => send(&request, value),
                Err(refusal) => request.reply_error(errno(&refusal)),
            };
            if let Err(error) = sent {
                tracing::debug!(%error, "cannot send a FUSE reply");
            }
        };
        self.spawn_eagerly(work);
        Ok(())
    }

    /// Polls the future once on this thread, and continues it on the runtime when it is woken. This avoids a thread
    /// switch just to send a request or start waiting.
    fn spawn_eagerly(&self, work: impl Future<Output = ()> + Send + 'static) {
        let runtime = self.runtime.clone();
        let schedule = move |work: Runnable| {
            runtime.spawn(async move { work.run() });
        };
        let (runnable, task) = async_task::spawn(work, schedule);
        task.detach();
        let _entered = self.runtime.enter();
        runnable.run();
    }

    fn reply_entry(&self, request: Request, answer: Completion<LookupEntry>) -> io::Result<()> {
        let mounted = self.mounted.clone();
        self.reply(request, answer, move |request, found: LookupEntry| {
            let mut out = EntryOut::default();
            out.ino(found.attributes.inode);
            if found.cacheable {
                out.ttl_entry(ENTRY_TTL);
            }
            fill_attr(out.attr(), &found.attributes);
            // A reply that did not reach the kernel does not count as a lookup.
            request.reply(out).inspect_err(|_| mounted.forget(found.attributes.inode, 1))
        })
    }

    /// Passes truncation and time changes to the tree. Rejects changes of owner and mode, which come from the cluster
    /// state.
    fn set_attributes(&self, uid: u32, op: &op::Setattr<'_>) -> Completion<Attributes> {
        if op.mode().is_none() && op.uid().is_none() && op.gid().is_none() {
            return self.mounted.truncate(uid, op.ino(), op.size());
        }
        match self.mounted.refuse_create(uid, op.ino(), "", CreateKind::Attributes) {
            Completion::Now(refused) => Completion::Now(refused.map(|never| match never {})),
            Completion::Later(wait) => Completion::Later(Box::pin(async { wait.await.map(|never| match never {}) })),
        }
    }

    fn open_directory(&self, request: Request, answer: Completion<u64>) -> io::Result<()> {
        let mounted = self.mounted.clone();
        self.reply(request, answer, move |request, fh: u64| {
            let mut out = OpenOut::default();
            out.fh(fh);
            request.reply(out).inspect_err(|_| mounted.close_directory(fh))
        })
    }

    fn open(&self, request: Request, answer: Completion<OpenedFile>) -> io::Result<()> {
        let files = self.files.clone();
        self.reply(request, answer, move |request, opened: OpenedFile| {
            let stream = opened.stream;
            match files.insert(request.uid(), opened) {
                Some(fh) => request.reply(&open_out(fh, stream)[..]).inspect_err(|_| files.close(fh)),
                None => request.reply_error(Errno::NFILE.raw_os_error()),
            }
        })
    }

    fn statfs(&self, request: Request) -> io::Result<()> {
        let answer = self.mounted.statfs(request.uid());
        self.reply(request, answer, |request, found| {
            let mut out = StatfsOut::default();
            let statfs = out.statfs();
            statfs.bsize(found.block_bytes);
            statfs.frsize(found.block_bytes);
            statfs.blocks(found.blocks);
            statfs.bfree(found.blocks_free);
            statfs.bavail(found.blocks_available);
            statfs.files(found.files);
            statfs.ffree(found.files_free);
            statfs.namelen(found.name_bytes_max);
            request.reply(out)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::fuse::WRITE_BYTES_MAX;

    #[test]
    fn a_stream_never_fills_a_part_of_a_longer_read() {
        // Request sizes of a split read at various buffer alignments: as many bytes as fit in the pages of one request.
        for part in [WRITE_BYTES_MAX, WRITE_BYTES_MAX - 1, WRITE_BYTES_MAX - 4095] {
            assert!(read_count(part, true) < part as usize, "{part}");
            assert_eq!(read_count(part, false), part as usize);
        }
        assert_eq!(read_count(100, true), 100);
    }
}
