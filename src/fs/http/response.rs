//! Error responses, and the headers that every response has.

use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, RETRY_AFTER, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use blixard_text::{Code, Refusal};

/// A status, with a message that becomes a `text/plain` body.
#[derive(Debug)]
pub(super) struct HttpError {
    status: StatusCode,
    message: String,
    /// Whether a 401 makes a browser ask for a password.
    prompts: bool,
}

impl HttpError {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> HttpError {
        HttpError { status, message: message.into(), prompts: true }
    }

    pub(super) fn status(&self) -> StatusCode {
        self.status
    }

    pub(super) fn without_prompt(self) -> HttpError {
        HttpError { prompts: false, ..self }
    }

    pub(super) fn with_status(self, status: StatusCode) -> HttpError {
        HttpError { status, ..self }
    }
}

impl From<Refusal> for HttpError {
    fn from(refusal: Refusal) -> HttpError {
        HttpError::new(status_of(refusal.code), refusal.message)
    }
}

pub(super) fn status_of(code: Code) -> StatusCode {
    match code {
        Code::Invalid | Code::IsDirectory | Code::BadFile => StatusCode::BAD_REQUEST,
        Code::Denied | Code::NotPermitted | Code::OverQuota => StatusCode::FORBIDDEN,
        Code::NotFound | Code::NotDirectory => StatusCode::NOT_FOUND,
        Code::Exists | Code::Busy | Code::NotEmpty => StatusCode::CONFLICT,
        Code::Stale => StatusCode::PRECONDITION_FAILED,
        Code::TooLong => StatusCode::PAYLOAD_TOO_LARGE,
        Code::NameTooLong => StatusCode::URI_TOO_LONG,
        Code::Fault => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unsupported => StatusCode::NOT_IMPLEMENTED,
        Code::HostDown => StatusCode::BAD_GATEWAY,
        Code::Again | Code::Interrupted => StatusCode::SERVICE_UNAVAILABLE,
        Code::TimedOut => StatusCode::GATEWAY_TIMEOUT,
        Code::NoSpace => StatusCode::INSUFFICIENT_STORAGE,
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let mut response = (self.status, self.message + "\n").into_response();
        let headers = response.headers_mut();
        if self.status == StatusCode::UNAUTHORIZED {
            if self.prompts {
                headers.append(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"blixard\""));
            }
            headers.append(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"blixard\""));
        } else if self.status == StatusCode::SERVICE_UNAVAILABLE {
            headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

/// Files hold text from users and guests. These headers keep a browser from rendering it as HTML, from running it, from
/// caching it and from handing it to another site. A handler may set its own values.
pub(super) async fn add_security_headers(mut response: Response) -> Response {
    for (name, value) in [
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (CONTENT_SECURITY_POLICY, "default-src 'none'; frame-ancestors 'none'"),
        (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
        (CACHE_CONTROL, "no-store"),
    ] {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}
