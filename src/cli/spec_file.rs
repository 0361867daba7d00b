//! The input of `blixard new KIND < FILE`: one object per line.

use blixard_command::failure::Failure;
use blixard_command::output::warn;
use blixard_text::{attrs, unexpanded};
use rustix::fs::{FileType, fstat};
use std::io::{self, Read};

/// The whole input is held in memory.
const INPUT_BYTES_MAX: usize = 64 << 20;

/// Reads standard input if the only word is `-`, or if there are no words and it is a regular file. A pipe needs the
/// `-`, because an inherited one may never be closed. With `closes_input`, lines without `in=` get `in=none`.
pub(super) fn read_if_requested(words: &[String], closes_input: bool) -> Result<Option<String>, Failure> {
    match words {
        [word] if word == "-" => {}
        [] => match fstat(io::stdin()).map(|stat| FileType::from_raw_mode(stat.st_mode)) {
            Ok(FileType::RegularFile) => {}
            Ok(FileType::Fifo | FileType::Socket) => {
                return Err(Failure::InvalidArguments(
                    "no attributes were given; to read them from a pipe or a here-document, use 'blixard new KIND -'",
                ));
            }
            _ => return Ok(None),
        },
        _ => return Ok(None),
    }
    let mut bytes = Vec::new();
    io::stdin().lock().take(INPUT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).map_err(Failure::Input)?;
    let text = prepare(&bytes, closes_input)?;
    // The tree reports a malformed line.
    for line in attrs::parse_document(text.as_bytes()).unwrap_or_default() {
        unexpanded::warnings(line.number, &line.attrs).iter().for_each(warn);
    }
    Ok(Some(text))
}

/// The text to write. It is never empty, and ends with a newline.
fn prepare(bytes: &[u8], closes_input: bool) -> Result<String, Failure> {
    if bytes.len() > INPUT_BYTES_MAX {
        return Err(Failure::InvalidArguments("the input exceeds the limit of 64 MiB; split it"));
    }
    let input = blixard_text::decode(bytes).map_err(|error| Failure::Input(error.into()))?;
    let mut text = String::new();
    for line in input.strip_suffix('\n').unwrap_or(&input).split('\n') {
        // At the start of the line, because it may end with a comment.
        let prefix = if closes_input && lacks_input(line) { "in=none " } else { "" };
        text.extend([prefix, line, "\n"]);
    }
    Ok(text)
}

/// False for a malformed line, which the tree reports with its original columns.
fn lacks_input(line: &str) -> bool {
    attrs::parse_words(line.trim_end()).is_ok_and(|words| !words.is_empty() && words.iter().all(|w| w.key != "in"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn awaited_jobs_get_no_input_unless_they_ask_for_it() {
        let text = prepare("\u{feff}cmd=a # in=open\r\n\r\n# b\ncmd=c in=open".as_bytes(), true).unwrap();
        assert_eq!(text, "in=none cmd=a # in=open\r\n\r\n# b\ncmd=c in=open\n");
        assert_eq!(prepare(b"cmd=a\n", false).unwrap(), "cmd=a\n");
        assert_eq!(prepare(b"", false).unwrap(), "\n");
    }
}
