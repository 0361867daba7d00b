//! The transfer of the history database between members.
//!
//! A connection carries one request, framed as in [`super::rpc`]. The member sends `Working` while it makes a copy, so
//! that a slow copy is not taken for a dead member. The final response may be followed by the copy's bytes.

use super::connect::connect;
use super::rpc::{read, write};
use super::{CONNECT_TIMEOUT, Service};
use blixard_ninep::identity::Identity;
use blixard_ninep::tls::ClientStream;
use blixard_text::{Code, Refusal};
use blixard_util::chunk_stream::{CHUNK_BYTES, ChunkReader};
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use std::fmt::Display;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// How long one message or chunk may take. A whole transfer has no deadline, because its size varies so much.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
const WORKING_INTERVAL: Duration = Duration::from_secs(5);
/// How long a member may take to make and verify a copy: enough for tens of gigabytes on a hard disk.
const COPY_TIMEOUT: Duration = Duration::from_secs(30 * 60);

#[derive(Serialize, Deserialize)]
pub struct ArchiveRequest {
    /// The Raft members' shared secret. A node's certificate does not tell a member from a worker.
    pub secret: [u8; 32],
    /// Asks for a copy that has at least this entry. None only asks whether the member's database is usable.
    pub copy_at_least: Option<u64>,
}

/// Describes the bytes that follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyHeader {
    /// The last entry that the copy has.
    pub seq: u64,
    pub bytes: u64,
    pub sha256: [u8; 32],
}

/// A member's answer to a request that it grants.
#[derive(Debug)]
pub enum ArchiveOffer {
    Usable,
    Copy(CopyHeader, ChunkReader),
}

#[derive(Serialize, Deserialize)]
enum Response {
    Working,
    Usable,
    Copy(CopyHeader),
    Refused(Refusal),
}

/// A copy that a member has begun to send.
pub struct Download {
    pub header: CopyHeader,
    stream: ClientStream,
}

/// Sends a request to the member at `address`. Returns the copy, if the request asked for one.
pub async fn call(identity: &Identity, address: &str, request: &ArchiveRequest) -> Result<Option<Download>, Refusal> {
    let unreachable = |reason: String| Refusal::new(Code::HostDown, reason);
    let mut stream = connect(identity, address, Service::Archive).await.map_err(unreachable)?;
    progress(write(&mut stream, request)).await.map_err(unreachable)?;
    loop {
        match progress(read(&mut stream)).await.map_err(unreachable)? {
            Response::Working => {}
            Response::Usable => return Ok(None),
            Response::Copy(header) => return Ok(Some(Download { header, stream })),
            Response::Refused(refusal) => return Err(refusal),
        }
    }
}

impl Download {
    /// Receives exactly the announced number of bytes. The caller verifies their hash.
    pub async fn save(mut self, into: &mut (impl AsyncWrite + Unpin)) -> Result<(), String> {
        let (mut left, mut chunk) = (self.header.bytes, vec![0; CHUNK_BYTES]);
        while left > 0 {
            chunk.truncate(usize::try_from(left).unwrap_or(usize::MAX));
            let received = progress(self.stream.read_exact(&mut chunk)).await;
            left -= received.map_err(|error| format!("the transfer ended {left} bytes early: {error}"))? as u64;
            progress(into.write_all(&chunk)).await.map_err(|error| format!("cannot write the copy: {error}"))?;
        }
        progress(into.flush()).await.map_err(|error| format!("cannot write the copy: {error}"))
    }
}

/// Serves one connection.
pub(super) async fn serve(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    handle: impl FnOnce(ArchiveRequest) -> BoxFuture<'static, Result<ArchiveOffer, Refusal>>,
) -> Result<(), String> {
    let request = timeout(CONNECT_TIMEOUT, read(&mut stream)).await.map_err(|_| "it sent no request in time")??;
    let mut offer = std::pin::pin!(timeout(COPY_TIMEOUT, handle(request)));
    let offer = loop {
        match timeout(WORKING_INTERVAL, &mut offer).await {
            Ok(offer) => break offer.unwrap_or_else(|_elapsed| Err(Refusal::again("busy: the copy took too long"))),
            Err(_elapsed) => progress(write(&mut stream, &Response::Working)).await?,
        }
    };
    let (response, contents) = match offer {
        Ok(ArchiveOffer::Usable) => (Response::Usable, None),
        Ok(ArchiveOffer::Copy(header, contents)) => (Response::Copy(header), Some(contents)),
        Err(refusal) => (Response::Refused(refusal), None),
    };
    progress(write(&mut stream, &response)).await?;
    let Some(mut contents) = contents else { return Ok(()) };
    loop {
        let chunk = progress(contents.read(CHUNK_BYTES)).await?;
        if chunk.is_empty() {
            return progress(stream.shutdown()).await;
        }
        progress(stream.write_all(&chunk)).await?;
    }
}

/// Runs one step of a transfer, within [`PROGRESS_TIMEOUT`].
async fn progress<T, E: Display>(step: impl Future<Output = Result<T, E>>) -> Result<T, String> {
    match timeout(PROGRESS_TIMEOUT, step).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_elapsed) => Err(format!("no progress for {} s", PROGRESS_TIMEOUT.as_secs())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_copy_that_hangs_is_reported_as_working_and_then_refused() {
        let (mut client, server) = tokio::io::duplex(1024);
        write(&mut client, &ArchiveRequest { secret: [0; 32], copy_at_least: Some(1) }).await.unwrap();
        let receive = async {
            let mut working = 0;
            loop {
                match progress(read(&mut client)).await.unwrap() {
                    Response::Working => working += 1,
                    Response::Refused(refusal) => return (working, refusal.code),
                    Response::Usable | Response::Copy(_) => panic!("nothing was offered"),
                }
            }
        };
        let (served, (working, code)) = tokio::join!(serve(server, |_| Box::pin(std::future::pending())), receive);
        assert_eq!((served, code), (Ok(()), Code::Again));
        assert!(working > 100, "{working}");
    }
}
