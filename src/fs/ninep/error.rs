//! The errors of single requests, which are sent to the client.

use crate::ninep::Dialect;
use crate::text::{Code, Refusal};

/// Why a request failed.
pub(super) enum RequestError {
    /// An error from the tree, which has already recorded it in `/err`.
    Tree(Refusal),
    /// An error from this frontend, which still has to record it.
    Frontend(Refusal),
}

impl From<Refusal> for RequestError {
    fn from(refusal: Refusal) -> Self {
        RequestError::Tree(refusal)
    }
}

pub(super) fn frontend_error(code: Code, message: impl Into<String>) -> RequestError {
    RequestError::Frontend(Refusal::new(code, message))
}

/// Rewrites a not-found error for plain 9P2000, which has no errno. Linux maps a few fixed strings to errnos, this one
/// among them, and needs ENOENT before it tries to create a file.
pub(super) fn canonical_not_found(failure: RequestError, dialect: Dialect) -> RequestError {
    match failure {
        RequestError::Tree(refusal) | RequestError::Frontend(refusal)
            if dialect == Dialect::Plain && refusal.code == Code::NotFound =>
        {
            RequestError::Tree(Refusal::not_found("file not found"))
        }
        other => other,
    }
}
