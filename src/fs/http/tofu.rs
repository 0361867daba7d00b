//! The HTTP state backend of OpenTofu and Terraform. It translates requests into reads and writes of `tofu/NAME`.
//!
//! The clients take 404, 204 and an empty body for "there is no state", and then create every resource again. So only a
//! workspace that is known to have no state answers that way, and no path below `/tofu` gets a 404. They retry after
//! 5xx, and every request can safely be repeated.

use super::auth::Access;
use super::files;
use super::limits::Limits;
use super::request_body::{self, BodyReader};
use super::response::HttpError;
use axum::body::Body;
use axum::extract::{Query, Request};
use axum::http::header::{ALLOW, CONTENT_LENGTH, CONTENT_TYPE, ETAG, RETRY_AFTER};
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use blixard_fs_tree::{Handle, OpenMode};
use blixard_text::attrs::{quote, shown};
use blixard_text::{Code, Refusal, kv, name};
use bytes::Bytes;
use serde::Deserialize;
use std::sync::Arc;

const JSON_TYPE: &str = "application/json";
const CONTENT_MD5: HeaderName = HeaderName::from_static("content-md5");
const SERIAL: HeaderName = HeaderName::from_static("x-serial");
/// The limit on the body of a lock or an unlock, and more than any text that is read here.
const TEXT_BYTES_MAX: usize = 64 << 10;
/// The clients retry twice by default, and the two delays must outlast an election or the restart of a node.
const RETRY_AFTER_SECONDS: &str = "10";

const READ: OpenMode = OpenMode { read: true, write: false, truncate: false, append: false, nonblock: false };
const WRITE: OpenMode = OpenMode { read: false, write: true, ..READ };

#[derive(Deserialize)]
struct WriteQuery {
    #[serde(rename = "ID", default)]
    lock: String,
}

pub(super) async fn serve(access: Access, limits: Limits, request: Request) -> Result<Response, HttpError> {
    let path = request.uri().path().strip_prefix("/tofu").unwrap_or_default().trim_matches('/').to_owned();
    let (name, is_lock) = path.strip_suffix("/lock").map_or((path.as_str(), false), |name| (name, true));
    name::check(name).map_err(|refusal| Refusal::invalid(format!("{refusal}; the address is /tofu/NAME")))?;
    let (workspace, method) = (Workspace { access, name, limits }, request.method().clone());
    let served = match (method.as_str(), is_lock) {
        ("GET" | "HEAD", false) => workspace.get().await,
        ("POST" | "PUT", false) => workspace.put(request).await,
        ("DELETE", false) => workspace.delete(request).await,
        ("LOCK", _) | ("POST" | "PUT", true) => workspace.lock(request.into_body()).await,
        ("UNLOCK", _) | ("DELETE", true) => workspace.unlock(request.into_body()).await,
        _ => return Ok(unknown_method(is_lock)),
    };
    served.or_else(|error| match error.status() {
        StatusCode::NOT_FOUND => {
            let message = format!("workspace '{name}' was not found: create it with 'blixard new tofu name={name}'");
            Err(HttpError::new(StatusCode::GONE, message))
        }
        // An unknown outcome needs no other status, because a repetition has no further effect.
        StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT | StatusCode::SERVICE_UNAVAILABLE => {
            Ok(([(RETRY_AFTER, RETRY_AFTER_SECONDS)], error.with_status(StatusCode::SERVICE_UNAVAILABLE))
                .into_response())
        }
        _ => Err(error),
    })
}

fn unknown_method(is_lock: bool) -> Response {
    let allowed =
        if is_lock { "POST, PUT, DELETE, LOCK, UNLOCK" } else { "GET, HEAD, POST, PUT, DELETE, LOCK, UNLOCK" };
    let error = HttpError::new(StatusCode::METHOD_NOT_ALLOWED, format!("invalid method: use {allowed}"));
    ([(ALLOW, allowed)], error).into_response()
}

/// A workspace's directory, as one caller sees it.
struct Workspace<'n> {
    access: Access,
    name: &'n str,
    limits: Limits,
}

impl Workspace<'_> {
    async fn get(&self) -> Result<Response, HttpError> {
        self.sync().await?;
        // Only those who may read a state are told that there is none.
        drop(self.open_now("state", READ)?);
        let status = self.read_text("status").await?;
        let version = match kv::value(&status, "current") {
            Some("-") => return Ok(StatusCode::NO_CONTENT.into_response()),
            Some(version) => version,
            None => return Err(Refusal::fault("the workspace's status has no current version").into()),
        };
        self.get_version(version).await.map_err(|refusal| match refusal.code {
            Code::NotFound => Refusal::again("busy: the state has just been replaced; try again").into(),
            _ => refusal.into(),
        })
    }

    /// Reads from the history, so that the headers and the body belong to the same version.
    async fn get_version(&self, version: &str) -> Result<Response, Refusal> {
        let status = self.read_text(&format!("history/{version}/status")).await?;
        let field = |key| kv::value(&status, key).unwrap_or_default().to_owned();
        let headers = [
            (CONTENT_LENGTH, field("bytes")),
            (CONTENT_MD5, field("md5")),
            (ETAG, format!("\"{}\"", field("sha256"))),
            (SERIAL, field("serial")),
        ];
        let state = self.open_now(&format!("history/{version}/state"), READ)?;
        let response = files::respond(files::contents(self.access.clone(), state), JSON_TYPE, false).await?;
        Ok((headers, response).into_response())
    }

    async fn put(&self, request: Request) -> Result<Response, HttpError> {
        let lock = named_lock(&request)?;
        let options = write_options(&lock, request.headers().get(CONTENT_MD5));
        let state = self.open("state", WRITE).await?;
        let mut body = BodyReader::new(request.into_body(), self.limits.state_bytes_max, self.limits.state_timeout)?;
        // After an empty write only another one saves the state, so a body that breaks off saves nothing.
        self.write(&*state, Bytes::new()).await?;
        self.write(&*state, options.into()).await?;
        while let Some(chunk) = body.next().await? {
            self.write(&*state, chunk).await?;
        }
        self.outcome(self.write(&*state, Bytes::new()).await, &lock).await
    }

    async fn delete(&self, request: Request) -> Result<Response, HttpError> {
        let lock = named_lock(&request)?;
        self.outcome(self.control(format!("clear lock={}", quote(&lock))).await, &lock).await
    }

    async fn lock(&self, body: Body) -> Result<Response, HttpError> {
        let info = request_body::receive(body, TEXT_BYTES_MAX, self.limits.body_timeout).await?;
        let locked = self.control(format!("lock json={}", quote(&STANDARD.encode(info)))).await;
        let response = self.outcome(locked, "").await;
        // The client would take a 423 without a LockInfo for a fatal error.
        response.map_err(|error| match error.status() {
            StatusCode::LOCKED => Refusal::again("busy: the lock has just been released; try again").into(),
            _ => error,
        })
    }

    async fn unlock(&self, body: Body) -> Result<Response, HttpError> {
        let info = request_body::receive(body, TEXT_BYTES_MAX, self.limits.body_timeout).await?;
        // Terraform's force-unlock sends no body.
        if info.is_empty() {
            return self.outcome(self.control("unlock force=yes".to_owned()).await, "").await;
        }
        let lock = lock_id(&info)
            .ok_or_else(|| Refusal::invalid("invalid body: send the LockInfo, a JSON object with an \"ID\""))?;
        self.outcome(self.control(format!("unlock lock={}", quote(&lock))).await, &lock).await
    }

    /// The response to a change. If the obstacle is a lock other than `own_lock`, the body is its LockInfo.
    async fn outcome(&self, result: Result<(), Refusal>, own_lock: &str) -> Result<Response, HttpError> {
        let (status, refusal) = match result {
            Ok(()) => return Ok(StatusCode::OK.into_response()),
            Err(refusal) if refusal.code == Code::Busy => (StatusCode::LOCKED, refusal),
            Err(refusal) if refusal.code == Code::Stale => (StatusCode::CONFLICT, refusal),
            Err(refusal) => return Err(refusal.into()),
        };
        let info = read(&*self.open_now("lock.json", READ)?).await?;
        match lock_id(&info) {
            Some(holder) if holder != own_lock => Ok((status, [(CONTENT_TYPE, JSON_TYPE)], info).into_response()),
            _ => Err(HttpError::new(status, refusal.message)),
        }
    }

    async fn control(&self, verb: String) -> Result<(), Refusal> {
        self.write(&*self.open("ctl", WRITE).await?, (verb + "\n").into()).await
    }

    async fn write(&self, file: &dyn Handle, data: Bytes) -> Result<(), Refusal> {
        self.access.recheck()?;
        self.access.session().record_received(data.len());
        file.write(0, data).resolve().await.map(drop)
    }

    async fn read_text(&self, file: &str) -> Result<String, Refusal> {
        Ok(String::from_utf8_lossy(&read(&*self.open_now(file, READ)?).await?).into_owned())
    }

    /// Waits until this node has applied everything that is committed.
    async fn sync(&self) -> Result<(), Refusal> {
        read(&*files::open(&self.access, "sync", READ)?).await.map(drop)
    }

    /// Opens a file. The workspace, or the caller's access to it, may be newer than this node's state.
    async fn open(&self, file: &str, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
        if let Ok(handle) = self.open_now(file, mode) {
            return Ok(handle);
        }
        self.sync().await?;
        self.open_now(file, mode)
    }

    fn open_now(&self, file: &str, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
        files::open(&self.access, &format!("tofu/{}/{file}", self.name), mode)
    }
}

async fn read(file: &dyn Handle) -> Result<Bytes, Refusal> {
    file.read(0, TEXT_BYTES_MAX).resolve().await
}

/// The id in a LockInfo.
fn lock_id(info: &[u8]) -> Option<String> {
    Some(serde_json::from_slice::<serde_json::Value>(info).ok()?.get("ID")?.as_str()?.to_owned())
}

/// The id in `?ID=`, or an empty one.
fn named_lock(request: &Request) -> Result<String, Refusal> {
    let Query(WriteQuery { lock }) = Query::<WriteQuery>::try_from_uri(request.uri())
        .map_err(|_| Refusal::invalid("invalid query: give the lock's id once, as ?ID=LOCK"))?;
    if lock.contains(char::is_control) {
        return Err(Refusal::invalid(format!("invalid lock id '{}': it has a control character", shown(&lock))));
    }
    Ok(lock)
}

/// The line that precedes a state. It is always sent, so that a body cannot supply its own.
fn write_options(lock: &str, md5: Option<&HeaderValue>) -> String {
    let md5 = md5.map(|value| format!(" md5={}", quote(&String::from_utf8_lossy(value.as_bytes()))));
    format!("lock={}{}\n", quote(lock), md5.unwrap_or_default())
}
