//! Validation and normalisation of cloud-init user data.
//!
//! User data may hold secrets, so an error gives a position and never quotes the text.

use super::{Code, Refusal, attrs, size};
use saphyr_parser::{Event, Marker, Parser};
use std::cell::Cell;

/// The maximum size of one VM's user data. Every node keeps it in memory.
pub const BYTES_MAX: usize = 64 * 1024;

const BOM: &[u8] = b"\xef\xbb\xbf";

/// How the text after a header is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Format {
    YamlMapping,
    YamlSequence,
    Unchecked,
}

/// The prefixes by which cloud-init recognises a format, in lowercase. The first match wins.
const HEADERS: &[(&str, Format)] = &[
    ("#cloud-config-archive", Format::YamlSequence),
    ("#cloud-config-jsonp", Format::Unchecked),
    ("#cloud-config", Format::YamlMapping),
    ("#!", Format::Unchecked),
    ("#cloud-boothook", Format::Unchecked),
    ("#include", Format::Unchecked),
    ("#part-handler", Format::Unchecked),
    ("## template: jinja", Format::Unchecked),
    ("content-type: multipart/", Format::Unchecked),
    ("mime-version:", Format::Unchecked),
];

/// Checks complete user data and returns it without a BOM, leading blank space and CRLF line ends.
/// Blank input gives an empty text, which means no user data.
///
/// # Errors
/// EMSGSIZE above [`BYTES_MAX`]. EINVAL for an unknown format, or with the line of invalid UTF-8 or YAML.
pub fn normalize(bytes: &[u8]) -> Result<String, Refusal> {
    check_size(bytes.len())?;
    let bytes = without_bom(bytes);
    if bytes.trim_ascii().is_empty() {
        return Ok(String::new());
    }
    let format = format_of(bytes).ok_or_else(unknown_format)?;
    let text = attrs::utf8(bytes).map_err(|error| Refusal::invalid(format!("invalid userdata: {error}")))?;
    let text = text.replace("\r\n", "\n");
    check_characters(&text, format)?;
    check_yaml(text.chars(), format)?;
    Ok(text.trim_ascii_start().to_owned())
}

/// Checks a prefix of user data, and reports only errors that no continuation can correct.
///
/// # Errors
/// As [`normalize`].
pub fn check_prefix(bytes: &[u8]) -> Result<(), Refusal> {
    check_size(bytes.len())?;
    let bytes = without_bom(bytes);
    let Some(format) = format_of(bytes) else {
        let start = bytes.trim_ascii_start().to_ascii_lowercase();
        let is_partial = BOM.starts_with(bytes) || HEADERS.iter().any(|(text, _)| text.as_bytes().starts_with(&start));
        return if is_partial { Ok(()) } else { Err(unknown_format()) };
    };
    let reached_end = Cell::new(false);
    let end = std::iter::from_fn(|| {
        reached_end.set(true);
        None
    });
    let checked = check_yaml(String::from_utf8_lossy(bytes).chars().chain(end), format);
    if reached_end.get() { Ok(()) } else { checked }
}

/// Checks the length of user data.
///
/// # Errors
/// EMSGSIZE above [`BYTES_MAX`].
pub fn check_size(bytes: usize) -> Result<(), Refusal> {
    if bytes <= BYTES_MAX {
        return Ok(());
    }
    let limit = size::print(BYTES_MAX as u64);
    Err(Refusal::new(Code::TooLong, format!("userdata is too long: the limit is {limit}")))
}

/// The text without a leading UTF-8 byte order mark.
pub fn without_bom(bytes: &[u8]) -> &[u8] {
    bytes.strip_prefix(BOM).unwrap_or(bytes)
}

fn format_of(bytes: &[u8]) -> Option<Format> {
    let start = bytes.trim_ascii_start();
    let matches = |header: &str| start.get(..header.len()).is_some_and(|b| b.eq_ignore_ascii_case(header.as_bytes()));
    HEADERS.iter().find(|(header, _)| matches(header)).map(|(_, format)| *format)
}

fn unknown_format() -> Refusal {
    Refusal::invalid("invalid userdata: line 1: it must be UTF-8 text that starts with '#cloud-config' or '#!'")
}

/// cloud-init ignores a whole YAML document that has a control character.
fn check_characters(text: &str, format: Format) -> Result<(), Refusal> {
    let is_forbidden = |c: char| c == '\0' || format != Format::Unchecked && c.is_control() && c != '\t';
    match text.lines().zip(1..).find_map(|(line, number)| Some((number, line.chars().find(|c| is_forbidden(*c))?))) {
        Some((line, c)) => Err(Refusal::invalid(format!(
            "invalid userdata: line {line}: remove the control character {}",
            c.escape_unicode()
        ))),
        None => Ok(()),
    }
}

fn check_yaml(text: impl Iterator<Item = char>, format: Format) -> Result<(), Refusal> {
    let expected = match format {
        Format::YamlMapping => "expected 'key: value' at the top level",
        Format::YamlSequence => "expected a list at the top level",
        Format::Unchecked => return Ok(()),
    };
    let (mut documents, mut is_root) = (0, false);
    for event in Parser::new_from_iter(text) {
        let (event, span) = event.map_err(|error| invalid_yaml(error.marker(), error.info()))?;
        let starts_document = matches!(event, Event::DocumentStart(_));
        documents += u32::from(starts_document);
        if documents > 1 {
            return Err(invalid_yaml(&span.start, "cloud-init reads one document only; remove the '---'"));
        }
        if std::mem::replace(&mut is_root, starts_document) && !is_valid_root(&event, format) {
            return Err(invalid_yaml(&span.start, expected));
        }
    }
    Ok(())
}

fn is_valid_root(event: &Event<'_>, format: Format) -> bool {
    match event {
        Event::MappingStart(..) => format == Format::YamlMapping,
        Event::SequenceStart(..) => format == Format::YamlSequence,
        // An empty document.
        Event::Scalar(value, ..) => matches!(value.as_ref(), "" | "~"),
        _ => false,
    }
}

fn invalid_yaml(at: &Marker, reason: &str) -> Refusal {
    Refusal::invalid(format!("invalid userdata: line {}, column {}: invalid YAML: {reason}", at.line(), at.col() + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID: &[&str] = &[
        "#cloud-config\n",
        "#cloud-config\n---\n",
        "#cloud-config\npackages: [\n  nginx,\n]\nruncmd:\n- [sh, -c, \"echo 'é: b'\"]\n",
        "#cloud-config\nwrite_files:\n  - path: /a\n    content: !!binary |\n      aGk=\nb: &b {c: 1}\nd:\n  <<: *b\n",
        "#cloud-config-archive\n- type: text/cloud-config\n  content: 'a: b'\n",
        "#!/bin/sh\nprintf '\x1b[1m: [\n'\n",
        "## template: jinja\n#cloud-config\n{% if a %}\n",
        "Content-Type: multipart/mixed; boundary=b\nMIME-Version: 1.0\n",
    ];

    #[test]
    fn valid_user_data_and_all_its_prefixes_are_accepted() {
        for text in VALID {
            assert_eq!(normalize(text.as_bytes()).unwrap(), *text);
            let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
            assert_eq!(normalize(windows.as_bytes()).unwrap(), *text);
            for end in 0..=windows.len() {
                check_prefix(&windows.as_bytes()[..end]).unwrap_or_else(|e| panic!("{text:?} up to {end}: {e}"));
            }
        }
        assert_eq!(normalize(b" \n").unwrap(), "");
        assert_eq!(normalize(b"\n#!/bin/sh\n").unwrap(), "#!/bin/sh\n");
    }

    #[test]
    fn errors_give_the_line_and_do_not_quote_the_text() {
        for (text, cause) in [
            (&b"password: hunter2\n"[..], "line 1: it must be"),
            (b"\x1f\x8b\x08hunter2", "line 1: it must be"),
            (b"#cloud-config\na: 1\nb: hunter2: c\n", "line 3, column 11: invalid YAML"),
            (b"\n#cloud-config\r\na: 1\r\nb: *hunter2\r\n", "line 4"),
            (b"#cloud-config\nusers:\n\t- hunter2\n", "line 3"),
            (b"#cloud-config\n- hunter2\n", "line 2, column 1: invalid YAML: expected 'key: value'"),
            (b"#cloud-config\npassword:hunter2\n", "line 2, column 1: invalid YAML: expected 'key: value'"),
            (b"#cloud-config\na: 1\n---\nb: hunter2\n", "line 3, column 1: invalid YAML: cloud-init reads one"),
            (b"#cloud-config\na: \x1bhunter2\n", "line 2: remove the control character"),
            (b"#!/bin/sh\nhunter2\xff\n", "line 2, column 8"),
        ] {
            let error = normalize(text).unwrap_err();
            assert_eq!(error.code, Code::Invalid);
            assert!(error.message.contains(cause) && !error.message.contains("hunter2"), "{cause}: {error}");
        }
        assert_eq!(normalize(&b"#!".repeat(BYTES_MAX)).unwrap_err().code, Code::TooLong);
    }

    #[test]
    fn a_prefix_is_refused_when_nothing_can_correct_it() {
        check_prefix(b"packages:").unwrap_err();
        check_prefix(b"#cloud-config\na: b: c\npackages: [nginx, postgresql, redis]\n").unwrap_err();
        let open_quote = b"#cloud-config\na: \"this string is continued by the next write";
        check_prefix(open_quote).unwrap();
        normalize(open_quote).unwrap_err();
    }
}
