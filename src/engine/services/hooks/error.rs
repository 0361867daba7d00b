//! Errors of a hook's URL and of its deliveries. Their texts appear in the hook's `status`.

use blixard_text::{Refusal, duration};
use reqwest::{StatusCode, Url};
use std::error::Error;
use std::io;
use std::net::IpAddr;
use std::process::ExitStatus;
use std::str::FromStr;
use std::time::Duration;

const URL_FORMS: &str = "write https://HOST/PATH, http://HOST/PATH or mailto:ADDRESS";

/// Why a hook may not send to a URL.
#[derive(Debug, thiserror::Error)]
pub(super) enum UrlError {
    #[error("{0}; {URL_FORMS}")]
    Syntax(<Url as FromStr>::Err),
    #[error("{URL_FORMS}")]
    NotHttp,
    #[error("it contains white space; write a space as %20")]
    WhiteSpace,
    #[error("the port must be 1 to 65535")]
    PortZero,
    #[error("{0} is a loopback, link-local or private address, which needs an admin's allow-private=yes")]
    NotPublic(IpAddr),
    #[error("write mailto:ann@example.org, or up to {bytes_max} bytes of addresses with commas between")]
    Recipients { bytes_max: usize },
}

/// The reason that a delivery failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    #[error(transparent)]
    Local(#[from] LocalError),
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error("the receiver answered {status}{}", remedy(*.status))]
    Status { status: StatusCode, retry_after: Option<Duration> },
}

/// Why nothing was sent.
#[derive(Debug, thiserror::Error)]
pub(super) enum LocalError {
    #[error(transparent)]
    Url(#[from] UrlError),
    #[error(transparent)]
    OpenSecret(Refusal),
    #[error("secret '{secret}' is not a key: whsec_ must be followed by base64")]
    MalformedKey { secret: String },
    #[error("{}", root_cause(.0))]
    BuildClient(reqwest::Error),
    /// The blocking task that builds the client has panicked or was cancelled.
    #[error("{0}")]
    Task(String),
    #[error("cannot encode the message: {0}")]
    Encode(serde_json::Error),
    #[error("sendmail was not found: install msmtp-mta or postfix on every voter")]
    NoSendmail,
}

/// Why there was no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum TransportError {
    #[error("cannot reach the receiver: {}", root_cause(.0))]
    Request(reqwest::Error),
    #[error("the receiver did not answer within {}", duration::print(*.timeout_ms))]
    RequestTimeout { timeout_ms: u64 },
    #[error("sendmail failed: {0}")]
    Sendmail(SendmailError),
    #[error("sendmail did not end within {}", duration::print(*.timeout_ms))]
    SendmailTimeout { timeout_ms: u64 },
}

#[derive(Debug, thiserror::Error)]
pub(super) enum SendmailError {
    #[error(transparent)]
    Start(io::Error),
    #[error(transparent)]
    WriteMail(io::Error),
    #[error(transparent)]
    Wait(io::Error),
    #[error(transparent)]
    ReadComplaint(io::Error),
    #[error("{status}: {complaint}")]
    Exit { status: ExitStatus, complaint: String },
}

fn remedy(status: StatusCode) -> &'static str {
    if status.is_redirection() { ", and redirects are not followed; set url= to the new location" } else { "" }
}

/// The errors around the root cause only name the layers of the client.
fn root_cause(error: &reqwest::Error) -> String {
    let causes = std::iter::successors(Some(error as &dyn Error), |&error| error.source());
    causes.last().map(ToString::to_string).unwrap_or_default()
}
