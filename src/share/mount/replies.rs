//! The FUSE replies that have attributes, in the layout of `<linux/fuse.h>`.
//!
//! fuser takes an entry's inode number for its node id. A share needs both, because the client's file system gives the
//! number of a deleted file to the next one. So these replies are written here. fuser's reply object must be dropped
//! afterwards: it then answers a second time, which the kernel ignores.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Write;

use fuser::{FopenFlags, RequestId};

use crate::protocol::{Attributes, FileId, Handle};

/// Changes are pushed, so this only bounds the effect of a race with one.
const TTL_SECONDS: u64 = 10;
const BLOCK_BYTES: u32 = 4096;
const HEADER_BYTES: usize = 16;
const DIRECTORY_ENTRY_BYTES: usize = 152;

pub(super) struct Replies {
    pub(super) device: File,
    /// The uid and gid of all files.
    pub(super) owner: (u32, u32),
}

/// What a name leads to.
#[derive(Clone)]
pub(super) struct Entry {
    pub(super) attributes: Attributes,
    pub(super) generation: u64,
    /// Otherwise the kernel asks for the name and the attributes again at their next use.
    pub(super) is_cacheable: bool,
}

impl Entry {
    fn ttl_seconds(&self) -> u64 {
        if self.is_cacheable { TTL_SECONDS } else { 0 }
    }
}

/// The body of a reply.
pub(super) struct Body {
    bytes: Vec<u8>,
    owner: (u32, u32),
}

impl Replies {
    pub(super) fn body(&self) -> Body {
        Body { bytes: Vec::with_capacity(DIRECTORY_ENTRY_BYTES), owner: self.owner }
    }

    pub(super) fn attributes(&self, request: RequestId, entry: &Entry) {
        let mut body = self.body();
        body.add_u64s([entry.ttl_seconds(), 0]);
        body.add_attributes(&entry.attributes);
        self.send(request, &body);
    }

    pub(super) fn entry(&self, request: RequestId, entry: &Entry) {
        let mut body = self.body();
        body.add_entry(entry.attributes.id, entry);
        self.send(request, &body);
    }

    pub(super) fn created(&self, request: RequestId, entry: &Entry, handle: Handle) {
        let mut body = self.body();
        body.add_entry(entry.attributes.id, entry);
        body.add_u64s([handle]);
        body.add_u32s([FopenFlags::empty().bits(), 0]);
        self.send(request, &body);
    }

    pub(super) fn send(&self, request: RequestId, body: &Body) {
        let length = (HEADER_BYTES + body.bytes.len()) as u32;
        let no_error = [0; 4];
        let reply = [&length.to_ne_bytes()[..], &no_error, &request.0.to_ne_bytes(), &body.bytes].concat();
        let _unmounted = (&self.device).write(&reply);
    }
}

impl Body {
    /// `fuse_direntplus`. False if the body would exceed the limit.
    pub(super) fn add_name(&mut self, name: &OsStr, entry: &Entry, next_offset: u64, bytes_max: usize) -> bool {
        let end = self.bytes.len() + DIRECTORY_ENTRY_BYTES + name.len().next_multiple_of(8);
        if end > bytes_max {
            return false;
        }
        self.add_entry(if entry.is_cacheable { entry.attributes.id } else { 0 }, entry);
        self.add_u64s([entry.attributes.inode, next_offset]);
        self.add_u32s([name.len() as u32, entry.attributes.mode >> 12]);
        self.bytes.extend_from_slice(name.as_encoded_bytes());
        self.bytes.resize(end, 0);
        true
    }

    /// `fuse_entry_out`.
    fn add_entry(&mut self, node: FileId, entry: &Entry) {
        self.add_u64s([node, entry.generation, entry.ttl_seconds(), entry.ttl_seconds(), 0]);
        self.add_attributes(&entry.attributes);
    }

    /// `fuse_attr`.
    fn add_attributes(&mut self, file: &Attributes) {
        let times = [file.accessed, file.modified, file.changed];
        self.add_u64s([file.inode, file.size, file.size.div_ceil(512)]);
        self.add_u64s(times.map(|time| time.seconds.cast_unsigned()));
        self.add_u32s(times.map(|time| time.nanoseconds));
        self.add_u32s([file.mode, file.links, self.owner.0, self.owner.1, 0, BLOCK_BYTES, 0]);
    }

    fn add_u64s<const N: usize>(&mut self, values: [u64; N]) {
        self.bytes.extend_from_slice(values.map(u64::to_ne_bytes).as_flattened());
    }

    fn add_u32s<const N: usize>(&mut self, values: [u32; N]) {
        self.bytes.extend_from_slice(values.map(u32::to_ne_bytes).as_flattened());
    }
}
