//! Runs rs9p's server for one client, behind a relay that makes up for its faults.
//!
//! rs9p allocates what a count claims, starts a task for every request, and answers a flush before the request that it
//! names. The relay bounds each message, and passes one at a time.

use super::directory::{Directory, MSIZE};
use rs9p::fcall::{FCall, Msg, MsgType};
use rs9p::serialize::{read_msg, write_msg};
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit, umask};
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;

/// The bytes of a Twrite between its size and its count.
const WRITE_HEADER_BYTES: usize = 15;

/// Returns a connection to a new server. rs9p serves only sockets with a name, which is removed again at once.
pub(super) async fn start(path: &str) -> io::Result<UnixStream> {
    let directory = Directory::open(path)?;
    // It is in memory, and so has room when the guest's disk is full.
    let private = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir_in("/dev")?;
    let socket = private.path().join("socket");
    // The client has applied its own mask, and each of its fids takes a descriptor.
    umask(rustix::fs::Mode::empty());
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    let connect = async {
        let mut server = UnixStream::connect(&socket).await?;
        // The reply shows that the connection has a task of its own.
        send(&mut server, &encode(0, FCall::TFlush { oldtag: 0 })?).await?;
        receive(&mut server).await.map(|_reply| server)
    };
    tokio::select! {
        biased;
        ended = rs9p::srv::srv_async_unix(directory, &socket) => Err(io::Error::other(format!("cannot serve: {ended:?}"))),
        server = connect => server,
    }
}

pub(super) async fn relay(
    mut input: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
    mut server: UnixStream,
) -> io::Result<()> {
    loop {
        let request = match receive(&mut input).await {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            request => request?,
        };
        let reply = match *request {
            [_, low, high, ..] if !is_valid(&request) => {
                let ecode = Errno::INVAL.raw_os_error().unsigned_abs();
                encode(u16::from_le_bytes([low, high]), FCall::RlError { ecode })?
            }
            _ => {
                send(&mut server, &request).await?;
                receive(&mut server).await?
            }
        };
        send(&mut output, &reply).await?;
    }
}

/// rs9p would close the connection, for example at a file name that is not UTF-8.
fn is_valid(mut request: &[u8]) -> bool {
    match request.first() {
        Some(kind) if *kind == MsgType::TWrite as u8 => {
            let counted = request.get(WRITE_HEADER_BYTES..).and_then(<[u8]>::split_first_chunk);
            counted.is_some_and(|(count, data)| u32::from_le_bytes(*count) as usize == data.len())
        }
        // The odd types are replies.
        kind => kind.is_some_and(|kind| kind % 2 == 0) && read_msg(&mut request).is_ok(),
    }
}

fn encode(tag: u16, body: FCall) -> io::Result<Vec<u8>> {
    let mut message = Vec::new();
    write_msg(&mut message, &Msg { tag, body }).map(|_bytes| message)
}

/// The next message, without its size.
async fn receive(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let size @ 7..=MSIZE = from.read_u32_le().await? else { return Err(Errno::MSGSIZE.into()) };
    let mut message = vec![0; size as usize - 4];
    from.read_exact(&mut message).await.map(|_bytes| message)
}

async fn send(to: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    let size = u32::try_from(message.len() + 4).map_err(io::Error::other)?;
    to.write_all(&[&size.to_le_bytes(), message].concat()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn no_claimed_size_is_allocated() {
        let mut write = encode(1, FCall::TWrite { fid: 1, offset: 0, data: rs9p::fcall::Data(vec![7; 9]) }).unwrap();
        assert!(is_valid(&write));
        write[WRITE_HEADER_BYTES + 3] = 0xff;
        assert!(!is_valid(&write));
        assert!(!is_valid(&[MsgType::RReadDir as u8, 0, 0, 0xff, 0xff, 0xff, 0xff]));
        let error = receive(&mut (MSIZE + 1).to_le_bytes().as_slice()).await.unwrap_err();
        assert_eq!(Errno::from_io_error(&error), Some(Errno::MSGSIZE));
    }
}
