//! Reads and writes of the tree's files. Each request is one open, which lasts until its response ends.

use super::auth::Access;
use super::response::status_of;
use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use blixard_api::call::{Line, Outcome, asks_for_call_reply};
use blixard_api::document::CONFIRM_OFFSET;
use blixard_fs_tree::{
    Behaviour, BlockingKind, Caller, Completion, FileKind, Format, Handle, OpenMode, QidInfo, QidPath, Tree, Writes,
};
use blixard_text::Refusal;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryStreamExt};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// The size of each read.
const CHUNK_BYTES: usize = 256 << 10;
/// How long the headers of a blocking file wait for its first data, so that an immediate error gets its own status.
const FIRST_READ_DELAY: Duration = Duration::from_millis(200);

const TEXT_TYPE: &str = "text/plain; charset=utf-8";

type Chunks = BoxStream<'static, Result<Bytes, Refusal>>;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ReadOptions {
    /// A blocking file ends after the data that is available.
    pub(super) nonblock: bool,
    /// The file is opened but not read, because a read of a pipe would consume its data.
    pub(super) is_head: bool,
}

/// Responds with a file's contents or a directory's names.
pub(super) async fn read(access: Access, path: &str, options: ReadOptions) -> Result<Response, Refusal> {
    let (file, _name) = resolve(&*access.tree, &access.caller, path)?;
    if file.kind == FileKind::Directory {
        // Only a stat finds out whether a directory of another node exists.
        access.tree.exact_stat(&access.caller, file.qid_path).resolve().await?;
        return respond(list(access, file.qid_path), TEXT_TYPE, false).await;
    }
    let mode = OpenMode { read: true, nonblock: options.nonblock, ..OpenMode::default() };
    let handle = access.tree.open(&access.caller, file.qid_path, mode)?.handle;
    let behaviour = access.tree.behaviour(&access.caller, file.qid_path);
    if options.is_head {
        return Ok(streamed(stream::empty().boxed(), content_type(behaviour.format)));
    }
    respond(contents(access, handle), content_type(behaviour.format), behaviour.blocking.is_some()).await
}

/// Writes `data` in one write, as the shell's `>` does, and responds with the reply of a file that has one.
pub(super) async fn write(access: Access, path: &str, data: Vec<u8>, nonblock: bool) -> Result<Response, Refusal> {
    let name = names(path).next_back().unwrap_or_default();
    // The name decides, because the reply for a missing object must have an outcome too.
    let is_call =
        Behaviour::of_name(name).blocking == Some(BlockingKind::Reply) || (name == "new" && asks_for_call_reply(&data));
    let written = open_and_write(&access, path, data, nonblock).await;
    if is_call {
        let handle = written.map_err(with_outcome_line)?.handle;
        return respond_with_outcome(contents(access, handle)).await;
    }
    let Written { behaviour, handle, has_reply, length } = written?;
    if has_reply {
        return respond(contents(access, handle), reply_type(name), behaviour.blocking.is_some()).await;
    }
    // An empty write commits a secret's value and reports the outcome, which the close could not.
    if handle.is_confidential() {
        handle.write(length as u64, Bytes::new()).resolve().await?;
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// An open file that has accepted a request's body.
struct Written {
    behaviour: Behaviour,
    handle: Arc<dyn Handle>,
    has_reply: bool,
    length: usize,
}

async fn open_and_write(access: &Access, path: &str, mut data: Vec<u8>, nonblock: bool) -> Result<Written, Refusal> {
    access.recheck()?;
    let (tree, caller) = (&*access.tree, &access.caller);
    let (file, name) = resolve(tree, caller, path)?;
    let behaviour = tree.behaviour(caller, file.qid_path);
    let has_reply = file.kind == FileKind::Stream
        && !behaviour.writes.is_data()
        && tree.stat(caller, file.qid_path)?.mode & 0o444 != 0;
    if data.is_empty() && file.kind == FileKind::Stream && behaviour.writes != Writes::Input {
        return Err(Refusal::invalid(format!("invalid request: the body is empty; send the text for '{name}' in it")));
    }
    let mode = OpenMode { read: has_reply, write: true, truncate: true, append: false, nonblock };
    let opened = tree.open(caller, file.qid_path, mode)?;
    if opened.takes_lines {
        data = blixard_text::lines::terminated(data);
    }
    access.session().record_received(data.len());
    let length = opened.handle.write(0, data.into()).resolve().await?;
    // The close could not report an incomplete document. A confidential one gets its empty write below.
    if behaviour.writes.takes_document() && !opened.handle.is_confidential() {
        opened.handle.write(CONFIRM_OFFSET, Bytes::new()).resolve().await?;
    }
    Ok(Written { behaviour, handle: opened.handle, has_reply, length })
}

/// The body of a refused call is a reply like any other.
fn with_outcome_line(refusal: Refusal) -> Refusal {
    Refusal::new(refusal.code, Line::Outcome(refusal.into()).to_string())
}

/// Waits for the whole reply of a `call`, because its last line decides the status.
async fn respond_with_outcome(chunks: Chunks) -> Result<Response, Refusal> {
    let reply = chunks.try_collect::<Vec<Bytes>>().await?.concat();
    let status = match Outcome::of_reply(&String::from_utf8_lossy(&reply)) {
        Some(Outcome::Done) => StatusCode::OK,
        Some(Outcome::Failed { code, .. }) => status_of(code),
        Some(Outcome::Unknown { .. }) => StatusCode::GATEWAY_TIMEOUT,
        None => StatusCode::ACCEPTED,
    };
    Ok((status, [(CONTENT_TYPE, TEXT_TYPE)], reply).into_response())
}

pub(super) fn open(access: &Access, path: &str, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let (file, _name) = resolve(&*access.tree, &access.caller, path)?;
    Ok(access.tree.open(&access.caller, file.qid_path, mode)?.handle)
}

/// The text of `/status`, or for a confined user of `/me`. It is far shorter than one read.
pub(super) async fn read_status(tree: &dyn Tree, caller: &Caller) -> Result<String, Refusal> {
    let mode = OpenMode { read: true, ..OpenMode::default() };
    let walk = |name| tree.walk(caller, QidPath::ROOT, name);
    let file = tree.open(caller, walk("status").or_else(|_hidden| walk("me"))?, mode)?;
    let status = file.handle.read(0, CHUNK_BYTES).resolve().await?;
    Ok(String::from_utf8_lossy(&status).into_owned())
}

/// Walks a path, following links. Also returns its last name.
fn resolve<'p>(tree: &dyn Tree, caller: &Caller, path: &'p str) -> Result<(QidInfo, &'p str), Refusal> {
    let mut found = (QidInfo { qid_path: QidPath::ROOT, kind: FileKind::Directory, version: 0 }, "");
    for name in names(path) {
        let directory = found.0.qid_path;
        let mut file = tree.qid_info(caller, tree.walk(caller, directory, name)?)?;
        if file.kind == FileKind::Link {
            file = tree.qid_info(caller, tree.walk(caller, directory, &tree.readlink(caller, file.qid_path)?)?)?;
        }
        found = (file, name);
    }
    Ok(found)
}

fn names(path: &str) -> impl DoubleEndedIterator<Item = &str> {
    path.split('/').filter(|name| !name.is_empty() && *name != ".")
}

fn content_type(format: Format) -> &'static str {
    match format {
        Format::Text => TEXT_TYPE,
        Format::Json => "application/json",
        Format::Png => "image/png",
        Format::Binary => "application/octet-stream",
    }
}

fn reply_type(name: &str) -> &'static str {
    match name {
        "query.csv" => "text/csv; charset=utf-8",
        "query.json" => "application/json",
        _ => TEXT_TYPE,
    }
}

/// Reads an open file to its end, or until the caller's token ends.
pub(super) fn contents(access: Access, handle: Arc<dyn Handle>) -> Chunks {
    let next = |(access, handle, offset): (Access, Arc<dyn Handle>, u64)| async move {
        let data = match handle.read(offset, CHUNK_BYTES) {
            Completion::Now(data) => data?,
            Completion::Later(wait) => access.until_ended(wait).await?,
        };
        if data.is_empty() {
            return Ok::<_, Refusal>(None);
        }
        access.recheck()?;
        access.session().record_sent(data.len());
        let offset = offset + data.len() as u64;
        Ok(Some((data, (access, handle, offset))))
    };
    stream::try_unfold((access, handle, 0), next).boxed()
}

/// Lists a directory as `ls -p` does, a chunk at a time, since it may have millions of entries.
fn list(access: Access, directory: QidPath) -> Chunks {
    let next = move |(access, after): (Access, u64)| async move {
        access.recheck()?;
        let (mut text, mut last) = (String::new(), after);
        let remote = access.tree.remote_entries(&access.caller, directory).resolve().await?;
        access.tree.readdir_with(&access.caller, directory, after, remote, &mut |entry| {
            text.push_str(&entry.name);
            text.push_str(if entry.kind == FileKind::Directory { "/\n" } else { "\n" });
            last = entry.cookie;
            text.len() < CHUNK_BYTES
        })?;
        access.session().record_sent(text.len());
        Ok::<_, Refusal>((!text.is_empty()).then(|| (Bytes::from(text), (access, last))))
    };
    stream::try_unfold((access, 0), next).boxed()
}

/// An error of the first read becomes the status. A later one aborts the response, so that the client cannot take a
/// part for the whole.
pub(super) async fn respond(
    mut chunks: Chunks,
    content_type: &'static str,
    is_blocking: bool,
) -> Result<Response, Refusal> {
    // A read that times out stays in the stream, so no data is lost.
    let first = if is_blocking { timeout(FIRST_READ_DELAY, chunks.next()).await } else { Ok(chunks.next().await) };
    let whole = |data: Bytes| ([(CONTENT_TYPE, content_type)], data).into_response();
    let first = match first {
        Ok(Some(first)) => first?,
        Ok(None) => return Ok(whole(Bytes::new())),
        Err(_elapsed) => return Ok(streamed(chunks, content_type)),
    };
    let ready = match chunks.next().now_or_never() {
        // Most files end here, and get a Content-Length.
        Some(None) => return Ok(whole(first)),
        Some(Some(second)) => vec![first, second?],
        None => vec![first],
    };
    Ok(streamed(stream::iter(ready).map(Ok).chain(chunks).boxed(), content_type))
}

pub(super) fn streamed(chunks: Chunks, content_type: &'static str) -> Response {
    ([(CONTENT_TYPE, content_type)], Body::from_stream(chunks)).into_response()
}
