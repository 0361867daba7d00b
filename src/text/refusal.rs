//! Refusals: the errors returned to users, each an errno with a message.
//!
//! A refusal is not an internal fault. It goes to the caller, not to the daemon's log.

use crate::Message;
use serde::{Deserialize, Serialize};

/// The kind of a refusal. Each maps to one errno.
///
/// The variant order is part of the stored encoding of outcomes, so only append new variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Code {
    /// EINVAL: the input cannot be parsed, or a value is out of range.
    Invalid,
    /// ENOENT: there is no such object or file.
    NotFound,
    /// EEXIST: the object already exists.
    Exists,
    /// EACCES: the caller lacks permission.
    Denied,
    /// EBUSY: the object's current state does not allow it.
    Busy,
    /// ENOSPC: no capacity, or a pool or a limit is exhausted.
    NoSpace,
    /// ESTALE: `version=` did not match.
    Stale,
    /// EAGAIN: there is no quorum, or the node is not ready; nothing was changed.
    Again,
    /// ETIMEDOUT: the outcome is unknown.
    TimedOut,
    /// EINTR: the caller interrupted the operation.
    Interrupted,
    /// EHOSTDOWN: the responsible node is unreachable.
    HostDown,
    /// EMSGSIZE: the write was split or is too long.
    TooLong,
    /// EISDIR: a directory where a file is needed.
    IsDirectory,
    /// ENOTDIR: a file where a directory is needed.
    NotDirectory,
    /// EPERM: this file never allows the operation.
    NotPermitted,
    /// ENOTEMPTY: the directory cannot be removed.
    NotEmpty,
    /// ENAMETOOLONG: the name exceeds the maximum length.
    NameTooLong,
    /// EBADF: the file was not opened for this operation.
    BadFile,
    /// EIO: an internal fault; the daemon's log has details.
    Fault,
    /// EOPNOTSUPP: the operation is not supported.
    Unsupported,
    /// EDQUOT: a limit that an admin has set for the user would be exceeded.
    OverQuota,
}

impl Code {
    pub const ALL: [Code; 21] = [
        Code::Invalid,
        Code::NotFound,
        Code::Exists,
        Code::Denied,
        Code::Busy,
        Code::NoSpace,
        Code::Stale,
        Code::Again,
        Code::TimedOut,
        Code::Interrupted,
        Code::HostDown,
        Code::TooLong,
        Code::IsDirectory,
        Code::NotDirectory,
        Code::NotPermitted,
        Code::NotEmpty,
        Code::NameTooLong,
        Code::BadFile,
        Code::Fault,
        Code::Unsupported,
        Code::OverQuota,
    ];

    /// The code for this errno, if there is one.
    pub fn from_errno(errno: i32) -> Option<Code> {
        Code::ALL.into_iter().find(|code| code.errno() == errno)
    }

    /// The code whose errno has this name, if there is one.
    pub fn from_errno_name(name: &str) -> Option<Code> {
        Code::ALL.into_iter().find(|code| code.errno_name() == name)
    }

    /// The Linux errno (positive), as 9P2000.L and FUSE carry it.
    pub fn errno(self) -> i32 {
        self.linux_errno().0
    }

    /// Such as `EBUSY`.
    pub fn errno_name(self) -> &'static str {
        self.linux_errno().1
    }

    /// What strerror(3) says of its errno on Linux.
    pub fn errno_text(self) -> &'static str {
        self.linux_errno().2
    }

    /// Written out, because a client's own system may number its errnos differently.
    fn linux_errno(self) -> (i32, &'static str, &'static str) {
        match self {
            Code::Invalid => (22, "EINVAL", "Invalid argument"),
            Code::NotFound => (2, "ENOENT", "No such file or directory"),
            Code::Exists => (17, "EEXIST", "File exists"),
            Code::Denied => (13, "EACCES", "Permission denied"),
            Code::Busy => (16, "EBUSY", "Device or resource busy"),
            Code::NoSpace => (28, "ENOSPC", "No space left on device"),
            Code::Stale => (116, "ESTALE", "Stale file handle"),
            Code::Again => (11, "EAGAIN", "Resource temporarily unavailable"),
            Code::TimedOut => (110, "ETIMEDOUT", "Connection timed out"),
            Code::Interrupted => (4, "EINTR", "Interrupted system call"),
            Code::HostDown => (112, "EHOSTDOWN", "Host is down"),
            Code::TooLong => (90, "EMSGSIZE", "Message too long"),
            Code::IsDirectory => (21, "EISDIR", "Is a directory"),
            Code::NotDirectory => (20, "ENOTDIR", "Not a directory"),
            Code::NotPermitted => (1, "EPERM", "Operation not permitted"),
            Code::NotEmpty => (39, "ENOTEMPTY", "Directory not empty"),
            Code::NameTooLong => (36, "ENAMETOOLONG", "File name too long"),
            Code::BadFile => (9, "EBADF", "Bad file descriptor"),
            Code::Fault => (5, "EIO", "Input/output error"),
            Code::Unsupported => (95, "EOPNOTSUPP", "Operation not supported"),
            Code::OverQuota => (122, "EDQUOT", "Disk quota exceeded"),
        }
    }
}

/// An errno and a message that states the problem and the remedy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    pub code: Code,
    /// The message in the terms of the tree, without a final newline.
    #[serde(rename = "sentence")]
    pub message: String,
    /// The zero-based index of the refused command in a batch. None if the refusal covers the whole request.
    #[serde(rename = "nth")]
    pub index: Option<usize>,
    /// The same message as data, unless it is only text. It is neither stored nor sent to peers: each node applies a
    /// command itself, and so has its own refusal.
    #[serde(skip)]
    parts: Option<Message>,
}

impl Refusal {
    pub fn new(code: Code, message: impl Into<Message>) -> Self {
        let parts: Message = message.into();
        Refusal { code, message: parts.to_string(), index: None, parts: (!parts.is_plain()).then_some(parts) }
    }

    /// The message as data, for a longer message that includes it.
    pub fn to_message(&self) -> Message {
        self.parts.clone().unwrap_or_else(|| self.message.as_str().into())
    }

    /// Fills in the names that `name_of` gives for the numbers of VMs.
    #[must_use]
    pub fn with_vm_names(mut self, name_of: impl Fn(u64) -> Option<String>) -> Self {
        if let Some(parts) = &mut self.parts {
            parts.name_vms(name_of);
            self.message = parts.to_string();
        }
        self
    }

    /// As it reads after it was stored.
    #[must_use]
    pub fn without_parts(self) -> Self {
        Refusal { parts: None, ..self }
    }

    /// Attributes the refusal to the command at `index` in a batch.
    #[must_use]
    pub fn with_index(self, index: usize) -> Self {
        Refusal { index: Some(index), ..self }
    }
}

macro_rules! shorthand {
    ($($name:ident => $code:ident),* $(,)?) => {
        impl Refusal {
            $(
                #[doc = concat!("A refusal with [`Code::", stringify!($code), "`].")]
                pub fn $name(message: impl Into<Message>) -> Self {
                    Refusal::new(Code::$code, message)
                }
            )*
        }
    };
}
shorthand! {
    invalid => Invalid,
    not_found => NotFound,
    exists => Exists,
    denied => Denied,
    busy => Busy,
    no_space => NoSpace,
    stale => Stale,
    again => Again,
    timed_out => TimedOut,
    fault => Fault,
    not_permitted => NotPermitted,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_errno_is_linuxs() {
        for code in Code::ALL {
            let of_host = std::io::Error::from_raw_os_error(code.errno()).to_string();
            assert_eq!(of_host, format!("{} (os error {})", code.errno_text(), code.errno()));
            assert_eq!([Code::from_errno(code.errno()), Code::from_errno_name(code.errno_name())], [Some(code); 2]);
        }
    }
}
