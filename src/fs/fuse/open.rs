//! Decides how a file is opened and presented to the kernel: whether its reads block, and whether it can seek.

use super::document::Document;
use super::files::OpenFile;
use super::mountable::Mountable;
use super::page_cache::Extent;
use super::poll::PollableFile;
use super::program::Program;
use super::seekable::SeekableStream;
use super::short_stream::{Reader, Samples};
use super::sizes::{FullReads, MeasuredStream};
use blixard_fs_tree::{
    BlockingKind, COMPLETE_OFFSET, COMPLETE_REPLY, Completion, OpenMode, OpenedFile, Sizing, Writes,
};
use fuser::{FopenFlags, OpenFlags};
use rustix::fs::OFlags;
use std::sync::Arc;
use tokio::runtime::Handle as Runtime;

/// What is known about an open before the tree has answered it.
pub(super) struct OpenPlan {
    pub(super) mode: OpenMode,
    reader: Reader,
    /// The kind that the file has if it is a stream.
    blocking: Option<BlockingKind>,
    sizing: Option<Sizing>,
    program: Program,
    /// `None` if the file is not opened for writing.
    writes: Option<Writes>,
}

/// A file that has been opened for the kernel.
pub(super) struct KernelFile {
    pub(super) file: OpenFile,
    pub(super) flags: FopenFlags,
    pub(super) measured: Option<Arc<MeasuredStream>>,
}

impl OpenPlan {
    pub(super) fn new(mounted: &dyn Mountable, uid: u32, pid: u32, inode: u64, flags: OpenFlags) -> OpenPlan {
        let mut mode = open_mode(flags);
        let behaviour = mounted.behaviour(uid, inode);
        let blocking = behaviour.blocking.filter(|_| mode.read);
        let may_have_size = !mode.write && behaviour.sizing.is_some();
        let sizing = if may_have_size { mounted.sizing(uid, inode) } else { None };
        let is_special = !mode.write && (blocking.is_some() || sizing.is_some());
        let program = match if is_special { Program::of(pid) } else { Program::Other } {
            Program::Follower if sizing != Some(Sizing::Growing) => Program::Other,
            program => program,
        };
        // O_NOFOLLOW marks a program that walks a directory, such as `cp -r`. It wants the data that exists.
        let is_walker = !mode.write && open_flags(flags).contains(OFlags::NOFOLLOW);
        let must_not_block = matches!(program, Program::Viewer | Program::Follower | Program::RecursiveCopy);
        mode.nonblock |= blocking.is_some() && (is_walker || must_not_block);
        let writes = mode.write.then_some(behaviour.writes);
        OpenPlan { mode, reader: Reader { uid, pid, inode }, blocking, sizing, program, writes }
    }

    /// `Some` if the tree must be told of the file's close, or that its writer was killed.
    pub(super) fn watched_writes(&self) -> Option<Writes> {
        self.writes.filter(|writes| writes.acts_at_close() || writes.takes_lines())
    }

    /// Opens the file in the tree. The output of a job that has ended does not block, so it becomes an ordinary file.
    pub(super) fn open(mut self, mounted: &dyn Mountable) -> Completion<(OpenPlan, OpenedFile)> {
        let opening = mounted.open(self.reader.uid, self.reader.inode, self.mode);
        let is_job_output = self.blocking.is_some() && self.sizing == Some(Sizing::Growing);
        if !is_job_output {
            return opening.map(|opened| {
                // Such a stream is only slow to begin. An open file is about to be read, so it can have its size.
                if opened.stream && self.blocking.is_none() && self.sizing == Some(Sizing::Long) {
                    self.sizing = Some(Sizing::Short);
                }
                (self, opened)
            });
        }
        Completion::Later(Box::pin(async move {
            let opened = opening.resolve().await?;
            let reply = opened.handle.read(COMPLETE_OFFSET, size_of::<u64>()).resolve().await;
            if reply.is_ok_and(|reply| reply == COMPLETE_REPLY) {
                self.blocking = None;
            }
            Ok((self, opened))
        }))
    }

    pub(super) fn extent(&self, opened: &OpenedFile) -> Extent {
        match self.sizing {
            Some(Sizing::Long) => Extent::Endless,
            Some(_) if self.can_seek() => Extent::Sized,
            _ if opened.stream => Extent::Endless,
            _ => Extent::Sized,
        }
    }

    /// The kernel serializes the reads and writes of a seekable file, so a blocked read would hold up a write. Programs
    /// also have a fallback for a file that cannot seek, but none for a read that fails after a seek.
    fn can_seek(&self) -> bool {
        let is_plain = self.blocking.is_none() && self.sizing != Some(Sizing::Generated);
        self.mode.read && (is_plain || matches!(self.program, Program::Head | Program::Follower))
    }

    pub(super) fn finish(self, opened: OpenedFile, samples: &Samples, runtime: Runtime) -> KernelFile {
        let OpenedFile { handle, stream, .. } = opened;
        if self.writes.is_some_and(Writes::takes_document) {
            let file = OpenFile::Document(Arc::new(Document::new(handle)));
            return KernelFile { file, flags: FopenFlags::FOPEN_DIRECT_IO, measured: None };
        }
        let mut flags = FopenFlags::FOPEN_DIRECT_IO;
        flags.set(FopenFlags::FOPEN_NOFLUSH, self.watched_writes().is_none());
        // An upload checks its offsets, and cp(1) seeks over holes. With FOPEN_STREAM, each write(2) would start at
        // offset 0, and the pieces into which the kernel splits it would count from there.
        if !stream || self.writes == Some(Writes::Upload) {
            return KernelFile { file: OpenFile::Finite(handle), flags, measured: None };
        }
        let measure = |sizing| Arc::new(MeasuredStream::new(handle.clone(), sizing, self.reader, self.mode, samples));
        let measured = self.sizing.map(measure);
        let handle = measured.as_ref().map_or(handle, |measured| measured.handle.clone());
        if matches!(self.sizing, Some(Sizing::Short | Sizing::Sample)) {
            return KernelFile { file: OpenFile::Finite(handle), flags, measured };
        }
        let waits = self.blocking.filter(|_| !self.mode.nonblock);
        if self.can_seek() {
            let growing = measured.clone().filter(|_| self.sizing == Some(Sizing::Growing));
            let handle = Arc::new(SeekableStream::new(handle, growing));
            let file = if waits.is_some() { OpenFile::Stream(handle) } else { OpenFile::Finite(handle) };
            return KernelFile { file, flags, measured };
        }
        let file = match (waits, self.sizing) {
            (Some(kind), _) => OpenFile::BlockingStream(Arc::new(PollableFile::new(handle, kind, runtime))),
            (None, Some(Sizing::Long)) => OpenFile::Finite(Arc::new(FullReads::new(handle, None))),
            (None, Some(_)) => OpenFile::Finite(Arc::new(FullReads::new(handle, measured.clone()))),
            (None, None) => OpenFile::Stream(handle),
        };
        KernelFile { file, flags: flags | FopenFlags::FOPEN_STREAM, measured }
    }
}

fn open_flags(flags: OpenFlags) -> OFlags {
    OFlags::from_bits_retain(flags.0.cast_unsigned())
}

pub(super) fn open_mode(flags: OpenFlags) -> OpenMode {
    let flags = open_flags(flags);
    let access = flags & OFlags::ACCMODE;
    OpenMode {
        read: access != OFlags::WRONLY,
        write: access == OFlags::WRONLY || access == OFlags::RDWR,
        truncate: flags.contains(OFlags::TRUNC),
        append: flags.contains(OFlags::APPEND),
        nonblock: flags.contains(OFlags::NONBLOCK),
    }
}
