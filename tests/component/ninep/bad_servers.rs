//! Blixard's 9P client against misbehaving servers. Each violation gives an error, without a panic, a hang or memory
//! growth.

use crate::support::wait::TEST_TIMEOUT;
use blixard::ninep::client::{Client, ClientError};
use blixard::ninep::linux::open;
use blixard::ninep::message::HEADER_BYTES;
use blixard::ninep::{Dialect, Header, Qid, Reply, Request};
use blixard::text::Dial;
use bytes::BytesMut;
use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::Duration;
use tokio::time::timeout;

/// A mock server's reply to a request. `None` closes the connection; an empty reply sends nothing.
type Responder = fn(u16, &Request<'_>) -> Option<Vec<u8>>;

fn reply(tag: u16, reply: &Reply<'_>) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    reply.encode(Dialect::L, tag, &mut bytes).unwrap();
    bytes.to_vec()
}

/// A message with an arbitrary body.
fn raw(kind: u8, tag: u16, body: &[u8]) -> Vec<u8> {
    let size = u32::try_from(HEADER_BYTES + body.len()).unwrap();
    [&size.to_le_bytes()[..], &[kind], &tag.to_le_bytes(), body].concat()
}

const FILE: Qid = Qid { kind: Qid::FILE, version: 1, path: 7 };

/// The replies of a correct server with one file.
fn valid_reply(tag: u16, request: &Request<'_>) -> Option<Vec<u8>> {
    let mut scratch = BytesMut::new();
    Some(match request {
        Request::Version { .. } => reply(tag, &Reply::Version { msize: 8192, version: "9P2000.L" }),
        Request::Attach { .. } => reply(tag, &Reply::Attach { qid: Qid { kind: Qid::DIRECTORY, ..FILE } }),
        Request::Walk { names, .. } => {
            let qids = vec![FILE; names.len()];
            reply(tag, &Reply::Walk { qids: blixard::ninep::List::of(&qids, &mut scratch).unwrap() })
        }
        Request::Lopen { .. } => reply(tag, &Reply::Lopen { qid: FILE, iounit: 0 }),
        Request::Flush { .. } => reply(tag, &Reply::Flush {}),
        Request::Clunk { .. } => reply(tag, &Reply::Clunk {}),
        _ => reply(tag, &Reply::Lerror { ecode: 5 }),
    })
}

fn serve(mut stream: UnixStream, answers: Responder) {
    let mut header = [0; HEADER_BYTES];
    while stream.read_exact(&mut header).is_ok() {
        let Header { size, kind, tag } = Header::decode(&header).unwrap();
        let mut body = vec![0; size as usize - HEADER_BYTES];
        if stream.read_exact(&mut body).is_err() {
            return;
        }
        let request = Request::decode(Dialect::L, kind, &body).unwrap();
        let Some(response) = answers(tag, &request) else { return };
        if stream.write_all(&response).is_err() {
            return;
        }
    }
}

/// Starts a mock server for one connection.
fn mock_server(answers: Responder) -> (Dial, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("sock");
    let listener = UnixListener::bind(&socket).unwrap();
    std::thread::spawn(move || {
        if let Ok((stream, _)) = listener.accept() {
            serve(stream, answers);
        }
    });
    (Dial::Unix(socket), dir)
}

/// Reads the mock server's file and returns the error.
async fn read_error(answers: Responder) -> ClientError {
    let (dial, _dir) = mock_server(answers);
    let reading = async {
        let client = Client::connect(&dial).await?;
        client.open("file", open::READ_ONLY).await?.read(0).await
    };
    timeout(TEST_TIMEOUT, reading).await.expect("no hang").unwrap_err()
}

fn is_protocol_error(error: &ClientError) -> bool {
    matches!(error, ClientError::Protocol(_))
}

/// Whether the connection was closed with an error that contains `reason`.
fn closed_with(error: &ClientError, reason: &str) -> bool {
    matches!(error, ClientError::Lost(_) | ClientError::Closed(_)) && error.to_string().contains(reason)
}

#[tokio::test]
async fn invalid_handshake_is_an_error() {
    let error_text = |answers: Responder| async move { read_error(answers).await.to_string() };
    assert!(
        error_text(|tag, _| Some(reply(tag, &Reply::Version { msize: u32::MAX, version: "9P2000.L" })))
            .await
            .contains("msize")
    );
    assert!(
        error_text(|tag, _| Some(reply(tag, &Reply::Version { msize: 0, version: "9P2000.L" })))
            .await
            .contains("msize")
    );
    assert!(
        error_text(|tag, _| Some(reply(tag, &Reply::Version { msize: 8192, version: "unknown" })))
            .await
            .contains("'unknown'")
    );
    assert!(error_text(|tag, _| Some(reply(tag, &Reply::Clunk {}))).await.contains("Rclunk"));
    assert!(error_text(|_, _| None).await.contains("closed"));
    assert!(error_text(|_, _| Some(b"SSH-2.0-OpenSSH_9.2p1 Debian\r\n".to_vec())).await.contains("invalid message"));
    let attach: Responder = |tag, request| match request {
        Request::Attach { .. } => Some(reply(tag, &Reply::Clunk {})),
        _ => valid_reply(tag, request),
    };
    assert!(is_protocol_error(&read_error(attach).await));
}

#[tokio::test]
async fn invalid_reply_is_an_error() {
    macro_rules! answers {
        ($pattern:pat => $with:expr) => {
            read_error(|tag, request| match request {
                $pattern => Some($with(tag)),
                _ => valid_reply(tag, request),
            })
            .await
        };
    }
    // Too many qids, a wrong count, a wrong or unknown type, trailing bytes, and a short body.
    let many = answers!(Request::Walk { .. } => |tag| raw(111, tag, &[&[3, 0][..], &[0; 39]].concat()));
    assert!(is_protocol_error(&many), "{many}");
    let count = answers!(Request::Read { .. } => |tag| raw(117, tag, &[0xff, 0xff, 0xff, 0xff, 1, 2]));
    assert!(is_protocol_error(&count), "{count}");
    let kind = answers!(Request::Read { .. } => |tag| reply(tag, &Reply::Write { count: 1 }));
    assert!(is_protocol_error(&kind), "{kind}");
    let unknown = answers!(Request::Read { .. } => |tag| raw(250, tag, &[1, 2, 3]));
    assert!(is_protocol_error(&unknown), "{unknown}");
    let trailing = answers!(Request::Lopen { .. } => |tag| raw(13, tag, &[0; 30]));
    assert!(is_protocol_error(&trailing), "{trailing}");
    let short = answers!(Request::Lopen { .. } => |tag| raw(13, tag, &[0; 3]));
    assert!(is_protocol_error(&short), "{short}");
    let errno = answers!(Request::Read { .. } => |tag| reply(tag, &Reply::Lerror { ecode: u32::MAX }));
    assert!(matches!(errno, ClientError::Refused { .. }), "{errno}");
    // Errors that break framing or tag matching close the connection.
    let tag = answers!(Request::Read { .. } => |tag| reply(tag ^ 1, &Reply::Read { data: blixard::ninep::Data(b"x") }));
    assert!(closed_with(&tag, "unknown tag"), "{tag}");
    let flush = answers!(Request::Read { .. } => |tag| reply(tag + 0x4000, &Reply::Flush {}));
    assert!(closed_with(&flush, "unknown tag"), "{flush}");
    let twice = answers!(Request::Lopen { .. } => |tag| reply(tag, &Reply::Lopen { qid: FILE, iounit: 0 }).repeat(2));
    assert!(closed_with(&twice, "unknown tag"), "{twice}");
    let large = answers!(Request::Read { .. } => |tag| raw(117, tag, &vec![0; 8192]));
    assert!(closed_with(&large, "invalid message"), "{large}");
    let huge = answers!(Request::Read { .. } => |_| vec![0xff; 64]);
    assert!(closed_with(&huge, "invalid message"), "{huge}");
    let tiny = answers!(Request::Read { .. } => |_| vec![3, 0, 0, 0]);
    assert!(closed_with(&tiny, "invalid message"), "{tiny}");
}

#[tokio::test]
async fn endless_file_and_directory_hit_the_size_limit() {
    let (dial, _dir) = mock_server(|tag, request| match request {
        Request::Read { count, .. } => {
            Some(reply(tag, &Reply::Read { data: blixard::ninep::Data(&vec![b'x'; *count as usize]) }))
        }
        Request::Readdir { offset, .. } => {
            let mut records = BytesMut::new();
            for n in 1..=100 {
                let name = "x".repeat(50);
                let entry = blixard::ninep::DirEntry { qid: FILE, offset: offset + n, kind: 8, name: &name };
                blixard::ninep::field::Field::put(&entry, Dialect::L, &mut records).unwrap();
            }
            Some(reply(tag, &Reply::Readdir { data: blixard::ninep::Data(&records) }))
        }
        _ => valid_reply(tag, request),
    });
    let client = Client::connect(&dial).await.unwrap();
    let both = async { (client.read_all("file").await.unwrap_err(), client.list("").await.unwrap_err()) };
    let (text, list) = timeout(TEST_TIMEOUT, both).await.expect("no hang");
    assert!(matches!(text, ClientError::TooLong(_)), "{text}");
    assert!(matches!(list, ClientError::TooLong(_)), "{list}");
}

/// Pending requests fail as soon as the connection closes, and nothing more is sent.
#[tokio::test]
async fn disconnect_fails_pending_and_later_requests() {
    let (dial, _dir) = mock_server(|tag, request| match request {
        Request::Read { .. } => None,
        _ => valid_reply(tag, request),
    });
    let client = Client::connect(&dial).await.unwrap();
    let file = client.open("file", open::READ_WRITE).await.unwrap();
    assert!(matches!(timeout(TEST_TIMEOUT, file.read(0)).await.unwrap(), Err(ClientError::Lost(_))));
    timeout(TEST_TIMEOUT, client.closed()).await.unwrap();
    assert!(matches!(file.write(0, b"x").await, Err(ClientError::Closed(_))));
}

/// With a silent server, dropped requests are flushed, and their tags are not reused before the reply arrives.
#[tokio::test]
async fn unanswered_tags_are_not_reused() {
    let (dial, _dir) = mock_server(|tag, request| match request {
        Request::Read { .. } | Request::Flush { .. } => Some(Vec::new()),
        _ => valid_reply(tag, request),
    });
    let client = Client::connect(&dial).await.unwrap();
    let file = client.open("file", open::READ_ONLY).await.unwrap();
    for _ in 0..1024 {
        assert!(timeout(Duration::from_millis(1), file.read(0)).await.is_err(), "the server never replies");
    }
    // No tag is left, so this request is not sent, but it can still be cancelled.
    assert!(timeout(Duration::from_millis(100), client.open("file", open::READ_ONLY)).await.is_err());
}
