//! The formats of user data, and how each is recognised.

use crate::error::{Error, Result};
use flate2::read::MultiGzDecoder;
use std::io::Read;

pub(crate) const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
/// cloud-init looks for `MIME-Version:` in this much of the text.
const MIME_SEARCH_BYTES: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Config,
    Archive,
    JsonPatch,
    Script,
    Include,
    PartHandler,
    Template,
}

/// Each format's first line in lowercase, and its MIME subtype below `text/`. The first match wins.
const FORMATS: &[(&str, &str, Format)] = &[
    ("#cloud-config-archive", "cloud-config-archive", Format::Archive),
    ("#cloud-config-jsonp", "cloud-config-jsonp", Format::JsonPatch),
    ("#cloud-config", "cloud-config", Format::Config),
    ("#!", "x-shellscript", Format::Script),
    ("#!", "x-shellscript-per-boot", Format::Script),
    ("#!", "x-shellscript-per-instance", Format::Script),
    ("#!", "x-shellscript-per-once", Format::Script),
    ("#cloud-boothook", "cloud-boothook", Format::Script),
    ("#include", "x-include-url", Format::Include),
    ("#include", "x-include-once-url", Format::Include),
    ("#part-handler", "part-handler", Format::PartHandler),
    ("## template: jinja", "jinja2", Format::Template),
];

/// Text that marks the input of another program.
const OTHER_CONSUMERS: &[(&str, &str)] = &[
    ("\"ignition\"", "an Ignition config"),
    ("variant: fcos", "a Butane config for Ignition"),
    ("variant: flatcar", "a Butane config for Ignition"),
    ("version: v1alpha1", "a Talos machine config"),
    ("[settings", "Bottlerocket settings"),
    ("#ps1", "a script for Cloudbase-Init"),
    ("rem cmd", "a script for Cloudbase-Init"),
    ("<powershell>", "a script for Cloudbase-Init"),
    ("#alpine-config", "a config for Tiny Cloud"),
    ("%packages", "a Kickstart file"),
    ("d-i ", "a preseed file"),
];

impl Format {
    pub(crate) fn of_text(text: &str) -> Option<Format> {
        let text = text.trim_start();
        FORMATS.iter().find(|(header, ..)| starts_with(text, header)).map(|(.., format)| *format)
    }

    pub(crate) fn of_type(mime_type: &str) -> Option<Format> {
        let mime_type = mime_type.split(';').next()?.trim().to_ascii_lowercase();
        let subtype = mime_type.strip_prefix("text/")?;
        FORMATS.iter().find(|(_, known, _)| *known == subtype).map(|(.., format)| *format)
    }
}

fn starts_with(text: &str, prefix: &str) -> bool {
    text.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}

/// Whether cloud-init parses the text as a MIME message.
pub(crate) fn is_mime(text: &str) -> bool {
    let start = text.get(..text.floor_char_boundary(MIME_SEARCH_BYTES)).unwrap_or_default();
    start.to_ascii_lowercase().contains("mime-version:")
}

/// Whether the text looks like the start of a MIME message.
pub(crate) fn has_mime_header(text: &str) -> bool {
    is_mime(text) || ["content-", "from"].iter().any(|header| starts_with(text, header))
}

/// The error for a text in none of the formats.
pub(crate) fn unknown(text: &str) -> Error {
    let reason = match OTHER_CONSUMERS.iter().find(|(mark, _)| text.contains(mark)) {
        _ if starts_with(text, "content-") => "a MIME message needs the header 'MIME-Version: 1.0'".to_owned(),
        _ if ["I2Nsb3Vk", "IyEv", "H4sI", "Q29udGVu"].iter().any(|start| text.starts_with(start)) => {
            "it is base64; decode it with 'base64 -d'".to_owned()
        }
        Some((_, name)) => format!("it is {name}, which cloud-init does not read"),
        None => "it must start with '#cloud-config' or '#!'".to_owned(),
    };
    Error::on_line(1, format!("{reason}; to store it as it is, put the line '#unchecked' before it"))
}

/// Decompresses at most `limit` bytes.
pub(crate) fn gunzip(compressed: &[u8], limit: usize) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = MultiGzDecoder::new(compressed).take(limit as u64).read_to_end(&mut bytes);
    read.map(|_| bytes).map_err(|_| Error::on_line(1, "the gzip data is truncated or corrupt"))
}
