//! The errors of single requests, which are sent to the client.

use blixard_ninep::Dialect;
use blixard_text::{Code, Refusal};

/// Why a request failed.
pub(super) enum RequestError {
    /// An error from the tree, which has already recorded it in `/err`.
    Tree(Refusal),
    /// An error from this frontend, which still has to record it.
    Frontend(Refusal),
    /// The failure of a request that clients send on their own. It is not recorded, because the last line of `/err`
    /// must be the user's last mistake.
    Incidental(Refusal),
}

impl From<Refusal> for RequestError {
    fn from(refusal: Refusal) -> Self {
        RequestError::Tree(refusal)
    }
}

pub(super) fn frontend_error(code: Code, message: impl Into<String>) -> RequestError {
    RequestError::Frontend(Refusal::new(code, message.into()))
}

/// The error for a failed lookup, which is incidental: shells and editors look up many names that do not exist.
///
/// Plain 9P2000 has no errno. Linux maps a few fixed strings to errnos, `file not found` among them, and needs ENOENT
/// before it tries to create a file.
pub(super) fn lookup_error(failure: RequestError, dialect: Dialect) -> RequestError {
    let (RequestError::Tree(refusal) | RequestError::Frontend(refusal) | RequestError::Incidental(refusal)) = failure;
    let needs_fixed_string = dialect == Dialect::Plain && refusal.code == Code::NotFound;
    RequestError::Incidental(if needs_fixed_string { Refusal::not_found("file not found") } else { refusal })
}

/// The error for a chmod or chown to the current value, by which editors and `cp -p` preserve attributes.
pub(super) fn unchanged_attributes() -> RequestError {
    RequestError::Incidental(Refusal::not_permitted("not permitted: owners and modes cannot be set"))
}
