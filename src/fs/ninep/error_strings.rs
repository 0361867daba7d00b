//! Error strings for plain 9P2000, which has no errno. Clients on Unix derive one from the string: plan9port's 9pfuse
//! searches it for keywords, and Linux compares all of it with a list. `/err` always has the unchanged message.

use blixard_text::{Code, Refusal};

/// The keywords that 9pfuse searches for, ignoring case. The first one in this order that occurs anywhere in the string
/// decides. Without any, the errno is ERANGE. See src/cmd/9pfuse/errstr.c in plan9port.
const KEYWORDS: &[&str] = &[
    "permitted",
    "permission",
    "access",
    "exists",
    "exist",
    "no such",
    "not found",
    "not implemented",
    "input/output",
    "timeout",
    "timed out",
    "i/o",
    "too long",
    "interrupt",
    "bad file",
    " fid ",
    "temporar",
    "memory",
    "is a directory",
    "directory",
    "argument",
    "pipe",
    "in use",
    "busy",
    "illegal",
    "invalid",
    "read-only",
    "read only",
    "stale ",
    "proto",
    "entry",
];

/// plan9port truncates an error string to this length before 9pfuse searches it (ERRMAX - 1).
const SEARCHED_BYTES: usize = 127;

/// The keywords that select a code's errno, and a label with one of them for messages that have none.
///
/// 9pfuse cannot report every errno. The nearest one stands in, except for ENOSPC and EDQUOT, which are left as
/// ERANGE. ENOSYS is avoided, because it makes the kernel stop sending that kind of request.
fn wording(code: Code) -> (&'static [&'static str], &'static str) {
    match code {
        Code::Invalid | Code::Unsupported => (&["argument", "illegal", "invalid"], "invalid request"),
        Code::NotFound => (&["exist", "no such", "not found"], "not found"),
        Code::Exists => (&["exists"], "already exists"),
        // POSIX allows EEXIST in place of ENOTEMPTY.
        Code::NotEmpty => (&["exists"], "content exists"),
        Code::Denied => (&["permission", "access"], "permission denied"),
        Code::NotPermitted => (&["permitted"], "not permitted"),
        Code::Busy => (&["in use", "busy"], "busy"),
        Code::Stale => (&["stale "], "stale version"),
        Code::Again => (&["temporar"], "temporarily unavailable"),
        Code::TimedOut => (&["timeout", "timed out"], "timed out"),
        Code::Interrupted => (&["interrupt"], "interrupted"),
        Code::Fault | Code::HostDown => (&["input/output", "i/o"], "i/o error"),
        Code::TooLong | Code::NameTooLong => (&["too long"], "too long"),
        Code::IsDirectory => (&["is a directory"], "is a directory"),
        Code::NotDirectory => (&["directory"], "not a directory"),
        Code::BadFile => (&["bad file", " fid "], "bad file descriptor"),
        Code::NoSpace | Code::OverQuota => (&[], ""),
    }
}

/// The message, reworded as far as necessary for 9pfuse to derive the right errno. A keyword that would select another
/// errno is abbreviated, as in `did you mean 'mem...'?`, since it may come from the user's own input.
pub fn for_keyword_search(refusal: &Refusal) -> String {
    let (right, label) = wording(refusal.code);
    let (mut text, mut is_abbreviated) = (refusal.message.replace('\0', " "), false);
    // Each pass adds the label or removes a keyword. The label's own keyword outranks all others in it, and no keyword
    // has a period, so the loop ends.
    loop {
        let searched = text.get(..text.floor_char_boundary(SEARCHED_BYTES)).unwrap_or_default().to_ascii_lowercase();
        let has_right_keyword = right.iter().any(|keyword| searched.contains(keyword));
        match KEYWORDS.iter().find_map(|keyword| Some((*keyword, searched.find(keyword)?))) {
            _ if !has_right_keyword && !right.is_empty() => text.insert_str(0, &format!("{label}: ")),
            Some((keyword, at)) if !right.contains(&keyword) => {
                text.replace_range(at + keyword.len() / 2..at + keyword.trim_end().len(), "...");
                is_abbreviated = true;
            }
            _ if is_abbreviated => return text + "; see /err",
            _ => return text,
        }
    }
}

/// The string that Linux maps to the code's errno; see net/9p/error.c. It has none for ESTALE.
pub fn for_linux(code: Code) -> Option<&'static str> {
    Some(match code {
        Code::Invalid => "Invalid argument",
        Code::NotFound => "No such file or directory",
        Code::Exists => "File exists",
        Code::Denied => "Permission denied",
        Code::Busy => "Device or resource busy",
        Code::NoSpace => "No space left on device",
        Code::Stale => return None,
        Code::Again => "Resource temporarily unavailable",
        Code::TimedOut => "Connection timed out",
        Code::Interrupted => "Interrupted system call",
        Code::HostDown => "Host is down",
        Code::TooLong => "Message too long",
        Code::IsDirectory => "Is a directory",
        Code::NotDirectory => "Not a directory",
        Code::NotPermitted => "Operation not permitted",
        Code::NotEmpty => "Directory not empty",
        Code::NameTooLong => "File name too long",
        Code::BadFile => "Bad file descriptor",
        Code::Fault => "Input/output error",
        Code::Unsupported => "Operation not supported",
        Code::OverQuota => "Disk quota exceeded",
    })
}
