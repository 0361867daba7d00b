//! `/socket/PATH`: a websocket on one open file. Binary messages are data, and a text from the server is an error.
//!
//! The socket runs in the task of its connection, and keeps that connection's session.

use super::auth::{Access, Peer};
use super::files;
use super::limits::Limits;
use super::response::HttpError;
use axum::Extension;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade, close_code};
use axum::extract::{Path, State};
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use blixard_api::call::{Line, Outcome};
use blixard_fs_tree::{Behaviour, BlockingKind, Handle, OpenMode};
use blixard_text::Refusal;
use bytes::Bytes;
use futures::stream::{self, SplitSink, SplitStream};
use futures::{SinkExt, StreamExt};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout};

/// Other files take their close for the end of their data, and would commit the part that a broken socket has written.
const WRITABLE_FILES: [&str; 3] = ["console", "vnc", "data"];
/// How long a file may take to accept one message. An upload may have to wait for other imports.
const WRITE_TIMEOUT: Duration = Duration::from_secs(300);
/// The time for the closing handshake.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

type Sender = SplitSink<WebSocket, Message>;
type Receiver = SplitStream<WebSocket>;

pub(super) async fn upgrade(
    State(limits): State<Limits>,
    Extension(peer): Extension<Arc<Peer>>,
    access: Access,
    Path(path): Path<String>,
    uri: Uri,
    headers: HeaderMap,
    upgrade: WebSocketUpgrade,
) -> Result<Response, HttpError> {
    peer.check_site(&headers)?;
    let relay = Relay { access, limits, path, mode: open_mode(&uri)? };
    let (hand_over, upgraded) = oneshot::channel::<WebSocket>();
    peer.set_upgrade(Box::pin(async move {
        if let Ok(Ok(socket)) = timeout(limits.socket_timeout, upgraded).await {
            relay.serve(socket).await;
        }
    }));
    let upgrade = upgrade.max_message_size(limits.body_bytes_max).max_frame_size(limits.body_bytes_max);
    // axum runs this in a task that nothing supervises, so it only passes the socket on.
    Ok(upgrade.on_upgrade(move |socket| async move { drop(hand_over.send(socket)) }))
}

fn open_mode(uri: &Uri) -> Result<OpenMode, Refusal> {
    let (read, write) = match uri.query().unwrap_or_default() {
        "" | "mode=r" => (true, false),
        "mode=w" => (false, true),
        "mode=rw" => (true, true),
        _ => return Err(Refusal::invalid("invalid query: the only one is ?mode=r, w or rw")),
    };
    Ok(OpenMode { read, write, ..OpenMode::default() })
}

/// An open file whose upload is aborted however the socket ends, unless the client has completed it.
struct SocketFile {
    handle: Arc<dyn Handle>,
    is_complete: bool,
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if !self.is_complete {
            self.handle.abort_upload();
        }
    }
}

enum Input {
    Data(Bytes),
    End { is_complete: bool },
}

/// Copies between a websocket and a file.
struct Relay {
    access: Access,
    limits: Limits,
    path: String,
    mode: OpenMode,
}

impl Relay {
    async fn serve(self, socket: WebSocket) {
        let (mut sender, mut receiver) = socket.split();
        let outcome = self.access.until_ended(self.copy(&mut sender, &mut receiver)).await;
        let close = async {
            // This fails if the client has closed first.
            let _sent = send_outcome(&mut sender, outcome).await;
            // Unread input would turn the close into a reset, which can discard the error message.
            while let Some(Ok(_message)) = receiver.next().await {}
        };
        let _closed = timeout(CLOSE_TIMEOUT, close).await;
    }

    /// The file is opened after the upgrade, because a page cannot see why a handshake has failed.
    async fn copy(&self, sender: &mut Sender, receiver: &mut Receiver) -> Result<(), Refusal> {
        let name = self.path.rsplit('/').next().unwrap_or_default();
        if self.mode.read && self.mode.write && Behaviour::of_name(name).blocking == Some(BlockingKind::Reply) {
            return self.call(sender, receiver).await;
        }
        if self.mode.write && !WRITABLE_FILES.contains(&name) {
            return Err(Refusal::invalid("invalid mode: a websocket writes only console, vnc, data or call; use POST"));
        }
        let mut file = SocketFile { handle: files::open(&self.access, &self.path, self.mode)?, is_complete: false };
        tokio::select! {
            sent = self.send_output(file.handle.clone(), sender) => sent,
            received = self.receive_input(&mut file, receiver) => received,
        }
    }

    /// Writes the first message to a `call` file, and sends the reply. A refusal is a reply too, and so has its errno.
    async fn call(&self, sender: &mut Sender, receiver: &mut Receiver) -> Result<(), Refusal> {
        let Input::Data(data) = self.next_input(receiver).await? else { return Ok(()) };
        let handle = match files::open(&self.access, &self.path, self.mode) {
            Ok(handle) => handle,
            Err(Refusal { code, message, .. }) => {
                let reply = Message::binary(format!("{}\n", Line::Outcome(Outcome::Failed { code, message })));
                return within(self.limits.socket_timeout, "the client", sender.send(reply)).await?.map_err(broken);
            }
        };
        let lines = blixard_text::lines::terminated(data.into());
        let _repeated_in_the_reply = within(WRITE_TIMEOUT, "the file", handle.write(0, lines.into()).resolve()).await?;
        tokio::select! {
            sent = self.send_output(handle, sender) => sent,
            more = self.next_input(receiver) => match more? {
                Input::Data(_) => Err(Refusal::invalid("invalid message: a websocket makes only one call")),
                Input::End { .. } => Ok(()),
            },
        }
    }

    /// Sends the file's data up to its end, and pings, whose replies show that the client is alive.
    async fn send_output(&self, handle: Arc<dyn Handle>, sender: &mut Sender) -> Result<(), Refusal> {
        let mut chunks =
            if self.mode.read { files::contents(self.access.clone(), handle) } else { stream::pending().boxed() };
        let mut ping_due = Instant::now() + self.limits.ping_interval;
        loop {
            let message = tokio::select! {
                chunk = chunks.next() => match chunk {
                    Some(data) => Message::Binary(data?),
                    None => return Ok(()),
                },
                () = sleep_until(ping_due) => {
                    self.access.recheck()?;
                    ping_due = Instant::now() + self.limits.ping_interval;
                    Message::Ping(Default::default())
                }
            };
            within(self.limits.socket_timeout, "the client", sender.send(message)).await?.map_err(broken)?;
        }
    }

    /// Writes the client's messages to the file, until the client closes.
    async fn receive_input(&self, file: &mut SocketFile, receiver: &mut Receiver) -> Result<(), Refusal> {
        let mut offset = 0;
        loop {
            match self.next_input(receiver).await? {
                Input::Data(data) => {
                    let write = file.handle.write(offset, data).resolve();
                    offset += within(WRITE_TIMEOUT, "the file", write).await?? as u64;
                }
                Input::End { is_complete } => {
                    file.is_complete = is_complete;
                    return Ok(());
                }
            }
        }
    }

    async fn next_input(&self, receiver: &mut Receiver) -> Result<Input, Refusal> {
        while let Some(message) = within(self.limits.socket_timeout, "the client", receiver.next()).await? {
            self.access.recheck()?;
            match message.map_err(broken)? {
                Message::Binary(data) => {
                    self.access.session().record_received(data.len());
                    return Ok(Input::Data(data));
                }
                Message::Text(_) => return Err(Refusal::invalid("invalid message: send data as binary, not as text")),
                Message::Close(frame) => {
                    // A browser that leaves the page also closes, with another code.
                    return Ok(Input::End { is_complete: frame.is_some_and(|frame| frame.code == close_code::NORMAL) });
                }
                Message::Ping(_) | Message::Pong(_) => {}
            }
        }
        Ok(Input::End { is_complete: false })
    }
}

async fn send_outcome(sender: &mut Sender, outcome: Result<(), Refusal>) -> Result<(), axum::Error> {
    let code = if outcome.is_ok() { close_code::NORMAL } else { close_code::ERROR };
    if let Err(refusal) = outcome {
        sender.send(Message::text(refusal.message)).await?;
    }
    sender.send(Message::Close(Some(CloseFrame { code, reason: Default::default() }))).await
}

async fn within<T>(limit: Duration, awaited: &str, work: impl Future<Output = T>) -> Result<T, Refusal> {
    timeout(limit, work).await.map_err(|_elapsed| Refusal::timed_out(format!("timed out waiting for {awaited}")))
}

fn broken(error: axum::Error) -> Refusal {
    Refusal::invalid(format!("the websocket failed: {error}"))
}
