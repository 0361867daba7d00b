//! The bodies of a client's requests, with a lingering close.
//!
//! A server may answer before it has read a body, as with 413. If the gateway stopped reading too, the reset of the
//! connection or the stream could reach the client before it has read the answer. So the rest is read and discarded.

use super::activity::{Activity, InProgress};
use super::{Body, Request, Response, STREAMS_MAX};
use crate::socket::BUFFER_BYTES;
use bytes::Bytes;
use futures::StreamExt;
use futures::channel::mpsc;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::body::{Body as _, Frame, Incoming, SizeHint};
use hyper::header;
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::timeout;

/// How long the rest of a body is read. nginx has the same `lingering_time`.
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the head of a refusal waits for its body.
const GATHER_TIMEOUT: Duration = Duration::from_secs(1);
/// Each frame may keep a whole read buffer alive.
const GATHERED_FRAMES_MAX: usize = 16;

/// Those of one connection.
pub(super) struct Uploads {
    activity: Activity,
    abandoned: Mutex<mpsc::Sender<Incoming>>,
}

impl Uploads {
    /// The future discards what no server reads. It must run as long as the connection.
    pub(super) fn new(activity: Activity) -> (Arc<Uploads>, impl Future<Output = ()>) {
        let (abandoned, rests) = mpsc::channel(STREAMS_MAX as usize);
        let discard_all = rests.for_each_concurrent(STREAMS_MAX as usize, discard);
        (Arc::new(Uploads { activity, abandoned: Mutex::new(abandoned) }), discard_all)
    }

    pub(super) fn adopt(self: &Arc<Uploads>, request: hyper::Request<Incoming>) -> Request {
        if request.body().is_end_stream() {
            return request.map(|_| Body::default());
        }
        let is_sending = !request.headers().contains_key(header::EXPECT);
        let (uploads, _in_progress) = (self.clone(), self.activity.begin());
        request.map(|body| Upload { rest: Some(body), is_sending, uploads, _in_progress }.boxed())
    }
}

/// Holds back the head of a refusal of an upload until the body can follow at once. At such a head, curl ends its
/// HTTP/2 stream short of its `Content-Length`. h2 then resets the stream, and drops what it has not yet sent.
pub(super) async fn gather_refusal(response: Response) -> Response {
    if response.status().is_success() || response.body().is_end_stream() {
        return response;
    }
    let (head, body) = response.into_parts();
    let mut rest = StreamExt::fuse(BodyStream::new(body));
    let mut gathered = Vec::new();
    let gather = async {
        let mut bytes = 0;
        while bytes < BUFFER_BYTES
            && gathered.len() < GATHERED_FRAMES_MAX
            && let Some(frame) = rest.next().await
        {
            // Trailers and errors are the last frame.
            bytes += frame.as_ref().ok().and_then(Frame::data_ref).map_or(BUFFER_BYTES, Bytes::len);
            gathered.push(frame);
        }
    };
    let _still_open = timeout(GATHER_TIMEOUT, gather).await;
    Response::from_parts(head, BodyExt::boxed(StreamBody::new(futures::stream::iter(gathered).chain(rest))))
}

async fn discard(mut rest: Incoming) {
    let _too_long = timeout(LINGER_TIMEOUT, async { while let Some(Ok(_)) = rest.frame().await {} }).await;
}

struct Upload {
    /// None after its end.
    rest: Option<Incoming>,
    /// False while the client waits for `100 Continue`, which hyper sends at the first read.
    is_sending: bool,
    uploads: Arc<Uploads>,
    _in_progress: InProgress,
}

impl hyper::body::Body for Upload {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        self.is_sending = true;
        let Some(rest) = &mut self.rest else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(rest).poll_frame(cx));
        if frame.is_none() {
            self.rest = None;
        }
        self.uploads.activity.step();
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.rest.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.rest.as_ref().map_or(SizeHint::with_exact(0), Incoming::size_hint)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let Some(rest) = self.rest.take() else { return };
        if self.is_sending && !rest.is_end_stream() {
            // Without room, its stream is reset at once.
            let _full = self.uploads.abandoned.lock().try_send(rest);
        }
    }
}
