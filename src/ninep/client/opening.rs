//! Opening a fid's file. The walk, the open and any first read are pipelined into one round trip.

use super::connection::RawReply;
use super::fid::{Fid, GetattrReply, decode_getattr, decode_walk, newfid_may_exist, walk_request};
use super::file::{ClientFile, decode_read};
use super::{ClientError, REQUEST_TIMEOUT, unexpected};
use crate::linux::open;
use crate::{Qid, Reply, Request};
use bytes::{Bytes, BytesMut};

/// The data prefetched with an open.
#[derive(Debug, Clone)]
pub struct OpenPrefetch {
    /// The file's attributes.
    pub getattr: GetattrReply,
    /// The file's first bytes.
    pub data: Bytes,
}

impl Fid {
    /// Opens this fid itself, which saves a walk and a clunk.
    pub(super) async fn into_file(self, flags: u32) -> Result<ClientFile, ClientError> {
        check_opened(self.call(&Request::Lopen { fid: self.number, flags }).await)?;
        Ok(ClientFile::new(self))
    }

    /// Opens the file on a new fid, with flags from [`crate::linux::open`].
    pub async fn open(&self, flags: u32) -> Result<ClientFile, ClientError> {
        let (mut to, mut scratch) = (self.new_unbound(), BytesMut::new());
        let twalk = walk_request(self.number, to.number, &[], &mut scratch)?;
        let tlopen = Request::Lopen { fid: to.number, flags };
        to.needs_clunk = true;
        let [walked, opened] = self.connection.call_all(Some(REQUEST_TIMEOUT), [&twalk, &tlopen]).await?;
        let walked = decode_walk(walked, 0);
        to.needs_clunk = newfid_may_exist(&walked, 0);
        walked?;
        check_opened(opened)?;
        Ok(ClientFile::new(to))
    }

    /// Like [`Fid::open`], and prefetches the file's first bytes and its attributes in the same round trip.
    pub async fn open_and_read(
        &self,
        flags: u32,
        mask: u64,
        count: u32,
    ) -> Result<(ClientFile, OpenPrefetch), ClientError> {
        let (mut to, mut scratch) = (self.new_unbound(), BytesMut::new());
        let fid = to.number;
        let twalk = walk_request(self.number, fid, &[], &mut scratch)?;
        let (tlopen, tread) = (Request::Lopen { fid, flags }, Request::Read { fid, offset: 0, count });
        let tgetattr = Request::Getattr { fid, request_mask: mask };
        to.needs_clunk = true;
        let pipeline = self.connection.call_all(Some(REQUEST_TIMEOUT), [&twalk, &tlopen, &tread, &tgetattr]);
        let [walked, opened, read, getattr_response] = pipeline.await?;
        let walked = decode_walk(walked, 0);
        to.needs_clunk = newfid_may_exist(&walked, 0);
        walked?;
        check_opened(opened)?;
        Ok((
            ClientFile::new(to),
            OpenPrefetch { getattr: decode_getattr(getattr_response)?, data: decode_read(read, count)? },
        ))
    }

    /// Walks at most 16 names and reads the file's first bytes, in one round trip and without a timeout. Returns None,
    /// having read nothing, if the walk is partial or ends at a symbolic link.
    pub(super) async fn walk_and_read(&self, names: &[&str]) -> Result<Option<Bytes>, ClientError> {
        let (mut to, mut scratch) = (self.new_unbound(), BytesMut::new());
        let (fid, count) = (to.number, self.connection.data_max());
        let twalk = walk_request(self.number, fid, names, &mut scratch)?;
        let (tlopen, tread) = (Request::Lopen { fid, flags: open::READ_ONLY }, Request::Read { fid, offset: 0, count });
        to.needs_clunk = true;
        let [walked, opened, read] = self.connection.call_all(None, [&twalk, &tlopen, &tread]).await?;
        let walked = decode_walk(walked, names.len());
        to.needs_clunk = newfid_may_exist(&walked, names.len());
        if walked?.last().is_some_and(|qid| qid.kind == Qid::LINK) || !to.needs_clunk {
            return Ok(None);
        }
        to.needs_clunk = false;
        self.connection.clunk_with_next(fid);
        check_opened(opened)?;
        decode_read(read, count).map(Some)
    }
}

fn check_opened(response: Result<RawReply, ClientError>) -> Result<(), ClientError> {
    let response = response?;
    match response.reply()? {
        Reply::Lopen { .. } => Ok(()),
        other => Err(unexpected(&other)),
    }
}
