//! Validation of cloud-init user data. It refuses what cloud-init 22.4 would drop with no more than a line in its log.
//!
//! User data may hold secrets, so a message gives a position and never quotes the text.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod error;
mod format;
mod parts;
mod template;
mod yaml;

use blixard_text::userdata::{BYTES_MAX, check_size};
use blixard_text::{Refusal, decode, decode_prefix};
use format::{Format, GZIP_MAGIC, gunzip};
pub use parts::Advice;

/// A first line that makes the rest be stored as it is. The line itself is not stored.
pub const UNCHECKED: &str = "#unchecked";
/// The longest input: the largest user data, after the line [`UNCHECKED`].
pub const INPUT_BYTES_MAX: usize = BYTES_MAX + UNCHECKED.len() + "\r\n".len();

/// Accepted user data.
#[derive(Debug, Default)]
pub struct Userdata {
    /// The text to store. Empty means no user data.
    pub text: String,
    pub advice: Advice,
}

/// Checks complete user data. It is decompressed and decoded, and loses leading blank space and CRLF line ends.
///
/// # Errors
/// EMSGSIZE above [`BYTES_MAX`]. EINVAL, with the line, if cloud-init would not read all of it.
pub fn parse(input: &[u8]) -> Result<Userdata, Refusal> {
    // `launch --unchecked` puts the line before a file that may be compressed or have an encoding of its own.
    let unchecked = after_unchecked_line(input);
    let input = unchecked.unwrap_or(input);
    check_size(input.len())?;
    let bytes = if input.starts_with(GZIP_MAGIC) { gunzip(input, BYTES_MAX + 1)? } else { input.to_vec() };
    check_size(bytes.len()).map_err(|error| Refusal::new(error.code, format!("{error} after decompression")))?;
    let text = decode(&bytes).map_err(|error| Refusal::invalid(format!("invalid userdata: {error}")))?;
    check_size(text.len())?;
    let verbatim = if unchecked.is_some() { Some(text.as_bytes()) } else { after_unchecked_line(text.as_bytes()) };
    if let Some(verbatim) = verbatim {
        return Ok(Userdata { text: String::from_utf8_lossy(verbatim).into_owned(), ..Userdata::default() });
    }
    let text = text.replace("\r\n", "\n");
    let trimmed = text.trim_start();
    let blank_lines = text.matches('\n').count() - trimmed.matches('\n').count();
    let advice = parts::check(trimmed).map_err(|error| error.after_lines(blank_lines))?;
    Ok(Userdata { text: trimmed.to_owned(), advice })
}

/// Checks the start of user data, and reports only errors that no continuation can correct.
///
/// # Errors
/// As [`parse`].
pub fn check_prefix(input: &[u8]) -> Result<(), Refusal> {
    check_length(input.len())?;
    if after_unchecked_line(input).is_some() || input.starts_with(GZIP_MAGIC) {
        return Ok(());
    }
    let text = decode_prefix(input).map_err(|error| Refusal::invalid(format!("invalid userdata: {error}")))?;
    let Some((lines, _unfinished)) = text.rfind('\n').map(|end| text.split_at(end + 1)) else { return Ok(()) };
    match parse(lines.as_bytes()) {
        Err(refusal) if is_beyond_repair(lines.trim_start()) => Err(refusal),
        _ => Ok(()),
    }
}

/// Refuses input that is longer than [`INPUT_BYTES_MAX`], with EMSGSIZE.
pub fn check_length(input_bytes: usize) -> Result<(), Refusal> {
    check_size(input_bytes.saturating_sub(INPUT_BYTES_MAX - BYTES_MAX))
}

/// The input that makes a node store exactly this text. It has [`UNCHECKED`] only if it needs that.
pub fn verbatim(text: &[u8]) -> Vec<u8> {
    match parse(text) {
        Ok(userdata) if userdata.text.as_bytes() == text => text.to_vec(),
        _ => [UNCHECKED.as_bytes(), b"\n", text].concat(),
    }
}

fn after_unchecked_line(input: &[u8]) -> Option<&[u8]> {
    let rest = input.strip_prefix(UNCHECKED.as_bytes())?;
    rest.strip_prefix(b"\n").or_else(|| rest.strip_prefix(b"\r\n"))
}

fn is_beyond_repair(lines: &str) -> bool {
    match Format::of_text(lines) {
        Some(Format::Config | Format::Archive) => yaml::load(lines).is_err_and(|error| !error.is_at_end_of(lines)),
        Some(_) => false,
        None => !format::has_mime_header(lines),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_text::Code;

    const VALID: &[&str] = &[
        "#cloud-config\n",
        "#cloud-config\n---\n",
        "#cloud-config\npackages: [\n  nginx,\n]\nruncmd:\n- [sh, -c, \"echo\n 'é: b'\"]\n- [su, -, ann]\n",
        "#cloud-config\nwrite_files:\n  - path: /a\n    content: !!binary |\n      aG\n      k=\nb: &b {c: 1}\nd:\n  <<:\n    *b\n",
        "#cloud-config-archive\n- type: text/cloud-config\n  content: 'a: b'\n",
        "#!/bin/sh\nprintf '\x1b[1m: [\n'\n",
        "## template: jinja\n#cloud-config\n{% if a %}\nb: {{ c }}\n{% endif %}\n",
        "Content-Type: multipart/mixed; boundary=b\nMIME-Version: 1.0\n\n--b\n\n#!/bin/sh\n--b--\n",
    ];

    fn stored(input: impl AsRef<[u8]>) -> String {
        parse(input.as_ref()).unwrap().text
    }

    #[test]
    fn valid_user_data_and_all_its_prefixes_are_accepted() {
        for text in VALID {
            assert_eq!(stored(text), *text);
            let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
            let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
            for saved in [windows.into_bytes(), utf16] {
                assert_eq!(stored(&saved), *text);
                for end in 0..=saved.len() {
                    check_prefix(&saved[..end]).unwrap_or_else(|e| panic!("{text:?} up to {end}: {e}"));
                }
            }
        }
        assert_eq!(stored(" \n"), "");
        assert_eq!(stored("\u{feff}#unchecked\r\nx"), "x");
        assert_eq!(stored(b"#unchecked\n\xff\xfex\0"), "x");
        assert_eq!(stored("\n#!/bin/sh\n"), "#!/bin/sh\n");
    }

    #[test]
    fn errors_give_the_line_and_do_not_quote_the_text() {
        let mime = b"Content-Type: multipart/mixed; boundary=b\nMIME-Version: 1.0\n\n--b\n\n#cloud-config\na: hunter2: c\n--b--";
        for (text, cause) in [
            (&b"password: hunter2\n"[..], "line 1: it must start with"),
            (b"\x1f\x8b\x08hunter2", "gzip"),
            (b"{\"ignition\": {\"hunter2\": 1}}", "Ignition"),
            (b"#cloud-config\na: 1\nb: hunter2: c\n", "line 3, column 11: invalid YAML"),
            (b"\n#cloud-config\r\na: 1\r\nb: *hunter2\r\n", "line 4"),
            (b"#cloud-config\nusers:\n\t- hunter2\n", "line 3"),
            (b"#cloud-config\nruncmd:\n  - hunter2\n\t\n", "line 4, column 1: invalid YAML: replace the tab"),
            (b"#cloud-config\nruncmd:\n- hunter2 \\\t\n", "replace the tab"),
            (b"#cloud-config\npassword: !hunter2\n", "line 2, column 11: invalid YAML: quote a value"),
            (b"#cloud-config\n- hunter2\n", "line 2, column 1: invalid YAML: expected 'key: value'"),
            (b"#cloud-config\npassword:hunter2\n", "line 2, column 1: invalid YAML: expected 'key: value'"),
            (b"#cloud-config\na: 1\n---\nb: hunter2\n", "line 3, column 1: invalid YAML: cloud-init reads one"),
            (b"#cloud-config\na: \x1bhunter2\n", "line 2, column 4: remove the control character"),
            (b"#!/bin/sh\nhunter2\xff\n", "line 2, column 8"),
            (b"## template: jinja\n#!/bin/sh\necho {{.hunter2}}\n", "line 3: invalid Jinja"),
            (mime, "line 7, column 11: invalid YAML"),
        ] {
            let error = parse(text).unwrap_err();
            assert_eq!(error.code, Code::Invalid);
            assert!(error.message.contains(cause) && !error.message.contains("hunter2"), "{cause}: {error}");
        }
        assert_eq!(parse(&b"#!".repeat(BYTES_MAX)).unwrap_err().code, Code::TooLong);
    }

    #[test]
    fn a_prefix_is_refused_when_nothing_can_correct_it() {
        check_prefix(b"packages:\n").unwrap_err();
        check_prefix(b"#!/bin/sh\n# caf\xe9\ntrue\n").unwrap_err();
        check_prefix(b"#cloud-config\na: b: c\n").unwrap_err();
        check_prefix(b"#cloud-config\nruncmd:\n  - touch /ok\n\t\n").unwrap_err();
        let open_quote = b"#cloud-config\na: \"this string is continued by the next write\n";
        check_prefix(open_quote).unwrap();
        parse(open_quote).unwrap_err();
    }

    #[test]
    fn any_stored_text_can_be_written_back() {
        for text in ["#cloud-config\na: !b\n", "\n{}\r\n", "#unchecked\n", &"x".repeat(BYTES_MAX), "#!/bin/sh\n"] {
            assert!(stored(verbatim(text.as_bytes())) == text);
        }
    }

    #[test]
    fn deep_nesting_is_refused() {
        let mime = (0..900).map(|n| format!("MIME-Version: 1\nContent-Type: multipart/x; boundary={n}x\n\n--{n}x\n"));
        let template = format!("## template: jinja\n#!{{{{ {} }}}}", "(".repeat(60_000));
        for text in [format!("#cloud-config\na: {}", "[".repeat(60_000)), template, mime.collect()] {
            assert_eq!(parse(text.as_bytes()).unwrap_err().code, Code::Invalid);
        }
    }
}
