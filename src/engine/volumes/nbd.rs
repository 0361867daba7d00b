//! A minimal NBD client: reads and block status, one request at a time, with structured replies.
//!
//! The server has parsed untrusted files, so every length in a reply is checked.

use crate::{Result, SnapshotReader, VolumeError};
use async_trait::async_trait;
use blixard_engine_host::sandbox::Sandboxed;
use blixard_util::task::TaskKind;
use bytes::{Buf, BufMut, Bytes};
use std::io;
use std::ops::Range;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

static SERVER_EXIT: TaskKind = TaskKind::new("nbd-exit");

/// The time for the handshake or for one request.
const TIMEOUT: Duration = Duration::from_secs(120);
/// How long a server that has closed its connection may take to exit and give its reason.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const PAYLOAD_BYTES_MAX: u32 = 16 << 20;
const SECTOR_BYTES: u64 = 512;
/// The most that one request for block status covers.
const STATUS_BYTES_MAX: u64 = 1 << 30;

const GREETING: &[u8] = b"NBDMAGICIHAVEOPT";
const FIXED_NEWSTYLE_NO_ZEROES: u32 = 0b11;
const OPT_EXPORT_NAME: u32 = 1;
const OPT_STRUCTURED_REPLY: u32 = 8;
const OPT_SET_META_CONTEXT: u32 = 10;
const REP_ACK: u32 = 1;
const REP_META_CONTEXT: u32 = 4;

const REQUEST_MAGIC: u32 = 0x2560_9513;
const CMD_READ: u16 = 0;
const CMD_BLOCK_STATUS: u16 = 7;
const FLAG_DONT_FRAGMENT: u16 = 1 << 2;
const REPLY_MAGIC: u32 = 0x668e_33ef;
const REPLY_FLAG_DONE: u16 = 1;
const REPLY_OFFSET_DATA: u16 = 1;
const REPLY_BLOCK_STATUS: u16 = 5;
const STATE_ZERO: u32 = 1 << 1;

/// Passes the standard input to qemu-nbd as systemd passes a listening socket.
pub(crate) const NBD_SCRIPT: &str =
    r#"export LISTEN_PID=$$ LISTEN_FDS=1; exec qemu-nbd --read-only -A "$0" 3<&0 </dev/null"#;

/// What a reader reports as extents.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extents {
    Data,
    /// Also the zeros that were written or discarded, and so hide what is under the served layers.
    Written,
}

pub(crate) struct NbdReader {
    extents: Extents,
    connection: Connection,
    disk_bytes: u64,
    /// Taken only by `drop`.
    server: Option<Sandboxed>,
}

/// The server exits when the connection closes. If it were killed, Ceph would wait for it in every operation on that
/// image for the next 30 s.
impl Drop for NbdReader {
    fn drop(&mut self) {
        if let (Some(server), Ok(runtime)) = (self.server.take(), tokio::runtime::Handle::try_current()) {
            SERVER_EXIT.spawn_on(&runtime, async { tokio::time::timeout(EXIT_TIMEOUT, server.wait()).await }).detach();
        }
    }
}

impl NbdReader {
    pub(crate) async fn open(
        socket: std::os::unix::net::UnixStream,
        server: Sandboxed,
        extents: Extents,
    ) -> Result<NbdReader> {
        socket.set_nonblocking(true)?;
        let mut connection = Connection(BufReader::new(UnixStream::from_std(socket)?));
        match with_timeout(connection.handshake(extents)).await {
            Ok(disk_bytes) => Ok(NbdReader { extents, connection, disk_bytes, server: Some(server) }),
            Err(error) => {
                tokio::time::timeout(EXIT_TIMEOUT, server.wait()).await.unwrap_or(Ok(()))?;
                Err(error)
            }
        }
    }
}

#[async_trait]
impl SnapshotReader for NbdReader {
    fn disk_bytes(&self) -> u64 {
        self.disk_bytes
    }

    async fn extents(&mut self, mut range: Range<u64>) -> Result<Vec<Range<u64>>> {
        let mut extents = Vec::new();
        while !range.is_empty() {
            let length = (range.end - range.start).min(STATUS_BYTES_MAX) as u32;
            let mut reply = with_timeout(self.connection.request(CMD_BLOCK_STATUS, range.start, length)).await?;
            // A context id, then pairs of a length and flags.
            expect(reply.len() >= 12 && reply.len() % 8 == 4)?;
            reply.advance(4);
            while reply.has_remaining() && !range.is_empty() {
                let end = range.start.saturating_add(reply.get_u32().into()).min(range.end);
                expect(end == range.end || end - range.start >= SECTOR_BYTES)?;
                let status = reply.get_u32();
                let is_wanted = if self.extents == Extents::Data { status & STATE_ZERO == 0 } else { status > 0 };
                if is_wanted {
                    extents.push(range.start..end);
                }
                range.start = end;
            }
        }
        Ok(extents)
    }

    async fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        let mut reply = with_timeout(self.connection.request(CMD_READ, offset, buffer.len() as u32)).await?;
        expect(reply.len() == size_of::<u64>() + buffer.len() && reply.get_u64() == offset)?;
        buffer.copy_from_slice(&reply);
        Ok(())
    }
}

struct Connection(BufReader<UnixStream>);

impl Connection {
    /// Returns the size of the export.
    async fn handshake(&mut self, extents: Extents) -> Result<u64> {
        let context = if extents == Extents::Data { "base:allocation" } else { "qemu:allocation-depth" };
        // The default export, and one query.
        let query = [&[0, 1, context.len() as u32].map(u32::to_be_bytes).concat(), context.as_bytes()].concat();
        expect(self.receive(18).await?.starts_with(GREETING))?;
        self.0.write_u32(FIXED_NEWSTYLE_NO_ZEROES).await?;
        self.option(OPT_STRUCTURED_REPLY, &[], &[REP_ACK]).await?;
        self.option(OPT_SET_META_CONTEXT, &query, &[REP_META_CONTEXT, REP_ACK]).await?;
        self.option(OPT_EXPORT_NAME, &[], &[]).await?;
        Ok(self.receive(10).await?.get_u64())
    }

    async fn option(&mut self, option: u32, data: &[u8], replies: &[u32]) -> Result<()> {
        let request = [b"IHAVEOPT", &option.to_be_bytes()[..], &(data.len() as u32).to_be_bytes(), data].concat();
        self.0.write_all(&request).await?;
        for expected in replies {
            let mut header = self.receive(20).await?;
            let _magic = header.get_u64();
            expect(header.get_u32() == option && header.get_u32() == *expected)?;
            self.receive(header.get_u32()).await?;
        }
        Ok(())
    }

    /// Returns the payload of the reply, which has one part.
    async fn request(&mut self, command: u16, offset: u64, length: u32) -> Result<Bytes> {
        let (flags, reply_type) =
            if command == CMD_READ { (FLAG_DONT_FRAGMENT, REPLY_OFFSET_DATA) } else { (0, REPLY_BLOCK_STATUS) };
        let cookie = offset;
        let mut request = Vec::new();
        request.put_u32(REQUEST_MAGIC);
        request.put_u16(flags);
        request.put_u16(command);
        request.put_u64(cookie);
        request.put_u64(offset);
        request.put_u32(length);
        self.0.write_all(&request).await?;
        let mut header = self.receive(20).await?;
        expect(header.get_u32() == REPLY_MAGIC && header.get_u16() == REPLY_FLAG_DONE)?;
        if header.get_u16() != reply_type {
            return Err(VolumeError::invalid(format!("qemu-nbd cannot read the disk at offset {offset}")));
        }
        expect(header.get_u64() == cookie)?;
        self.receive(header.get_u32()).await
    }

    async fn receive(&mut self, length: u32) -> Result<Bytes> {
        expect(length <= PAYLOAD_BYTES_MAX)?;
        let mut bytes = vec![0; length as usize];
        self.0.read_exact(&mut bytes).await?;
        Ok(bytes.into())
    }
}

fn expect(is_valid: bool) -> Result<()> {
    if is_valid { Ok(()) } else { Err(VolumeError::invalid("qemu-nbd sent an unexpected reply")) }
}

async fn with_timeout<T>(call: impl Future<Output = Result<T>>) -> Result<T> {
    let timed_out = |_| io::Error::other(format!("qemu-nbd did not respond within {}s", TIMEOUT.as_secs()));
    tokio::time::timeout(TIMEOUT, call).await.map_err(timed_out)?
}
