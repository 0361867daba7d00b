//! The value of `file=`: `/PATH[:MODE]:=TEXT`, or `/PATH[:MODE]:base64=DATA` for any bytes.

use crate::attrs::shown;
use crate::{Refusal, size};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// For all files of a VM together. In base64 they must fit into one write, with its other attributes.
pub const BYTES_MAX: usize = 32 << 10;
pub const DEFAULT_MODE: u16 = 0o644;
const MODE_MAX: u16 = 0o777;

/// `place` is `/PATH[:MODE]`.
pub fn print(place: &str, contents: &[u8]) -> String {
    format!("{place}:base64={}", STANDARD.encode(contents))
}

/// Returns the place and the contents. An error never quotes those.
pub fn parse(text: &str) -> Result<(&str, Vec<u8>), Refusal> {
    let malformed = || {
        Refusal::invalid(
            "invalid file: expected /PATH:=TEXT or /PATH:base64=DATA; a node opens no file of yours, but the blixard \
             command sends that of --file FILE:/PATH",
        )
    };
    let (head, data) = text.split_once('=').ok_or_else(malformed)?;
    match head.rsplit_once(':') {
        Some((place, "")) => Ok((place, data.into())),
        Some((place, "base64")) => Ok((place, STANDARD.decode(data).map_err(|_| malformed())?)),
        _ => Err(malformed()),
    }
}

pub fn parse_mode(text: &str) -> Result<u16, Refusal> {
    let mode = u16::from_str_radix(text, 8).ok().filter(|mode| *mode <= MODE_MAX);
    mode.ok_or_else(|| Refusal::invalid(format!("invalid mode '{}': expected an octal one such as 600", shown(text))))
}

pub fn check_size(bytes: usize) -> Result<(), Refusal> {
    if bytes <= BYTES_MAX {
        return Ok(());
    }
    Err(Refusal::invalid(format!(
        "invalid file=: a VM's files may have {} together; put larger ones on a volume with 'blixard cp'",
        size::print(BYTES_MAX as u64)
    )))
}
