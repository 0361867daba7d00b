//! Splits user data into its parts, from MIME messages and archives, and checks each by its format.

use crate::error::{Error, Result};
use crate::format::{self, Format};
use crate::template;
use crate::yaml::{self, Node, Value};
use mailparse::{MailHeaderMap, ParsedMail};
use std::collections::BTreeSet;

/// The total size of all parts. Compression and YAML aliases can make it far larger than the user data.
const PARTS_BYTES_MAX: usize = 1 << 20;
/// Bounds the recursion of the MIME parser.
const MULTIPARTS_MAX: usize = 32;
const UNKNOWN_TYPE: &str = "cloud-init has no handler for this part; give it a type such as text/cloud-config";

/// What cloud-init accepts, but the author probably did not mean.
#[derive(Debug, Default)]
pub struct Advice {
    /// Top-level keys that a document has twice. Only the last value counts.
    pub repeated_keys: BTreeSet<String>,
    /// `users:` replaces the user who would get the VM's SSH keys.
    pub omits_default_user: bool,
}

#[derive(Default)]
struct Checker {
    advice: Advice,
    /// A part handler may accept any type in the parts after it.
    has_handler: bool,
    checked_bytes: usize,
}

pub(crate) fn check(text: &str) -> Result<Advice> {
    let mut checker = Checker::default();
    if format::is_mime(text) {
        check_seven_bit(text)?;
    }
    match Format::of_text(text) {
        Some(format) => checker.part(format, text)?,
        None if text.is_empty() => {}
        None if format::is_mime(text) => checker.message(text)?,
        None => return Err(format::unknown(text)),
    }
    Ok(checker.advice)
}

/// In a MIME message, cloud-init fails on characters up to U+00FF, and replaces higher ones with their `\u` escapes.
fn check_seven_bit(message: &str) -> Result {
    let reason = "cloud-init cannot read this character in a text with 'MIME-Version:'; encode the part in base64";
    message.find(|c: char| !c.is_ascii()).map_or(Ok(()), |at| Err(Error::at(message, at, reason)))
}

impl Checker {
    fn part(&mut self, format: Format, text: &str) -> Result {
        self.checked_bytes += text.len();
        if self.checked_bytes > PARTS_BYTES_MAX {
            return Err(Error::on_line(1, format!("the parts exceed {} MiB together", PARTS_BYTES_MAX >> 20)));
        }
        self.has_handler |= format == Format::PartHandler;
        match format {
            Format::Config => self.config(&yaml::load(text)?),
            Format::Archive => self.archive(&yaml::load(text)?),
            Format::JsonPatch => check_json_patch(text),
            Format::Template => self.template(text),
            Format::Script | Format::Include | Format::PartHandler => Ok(()),
        }
    }

    fn config(&mut self, root: &Node) -> Result {
        let entries = match &root.value {
            Value::Null => return Ok(()),
            Value::Mapping(entries) => entries,
            _ => return Err(root.error("expected 'key: value' at the top level")),
        };
        let mut seen = BTreeSet::new();
        let repeated = entries.iter().filter_map(|(key, _)| key.text()).filter(|key| !seen.insert(*key));
        self.advice.repeated_keys.extend(repeated.map(str::to_owned));
        if let (Some(Value::Sequence(users)), None) = (root.get("users").map(|users| &users.value), root.get("user")) {
            let is_default = |user: &Node| user.get("name").unwrap_or(user).text() == Some("default");
            self.advice.omits_default_user = !users.iter().any(is_default);
        }
        Ok(())
    }

    fn archive(&mut self, root: &Node) -> Result {
        match &root.value {
            Value::Null => Ok(()),
            Value::Sequence(entries) => entries.iter().try_for_each(|entry| self.archive_entry(entry)),
            _ => Err(root.error("expected a list at the top level")),
        }
    }

    fn archive_entry(&mut self, entry: &Node) -> Result {
        let Some(content) = entry.get("content").unwrap_or(entry).text() else {
            return Err(entry.error("an entry of an archive is a string, or has a string as its 'content:'"));
        };
        let format = match entry.get("type").and_then(Node::text) {
            Some(mime_type) => Format::of_type(mime_type),
            None => Format::of_text(content).or(Some(Format::Config)),
        };
        match format.filter(|format| !matches!(format, Format::Archive | Format::Include)) {
            Some(format) => self.part(format, content).map_err(|error| error.within(entry.line())),
            None if self.has_handler || content.is_empty() => Ok(()),
            None => Err(Error::on_line(entry.line(), UNKNOWN_TYPE)),
        }
    }

    fn template(&mut self, text: &str) -> Result {
        let (header, body) = text.split_once('\n').unwrap_or((text, ""));
        let words = header.strip_prefix("##").map(|rest| rest.split_whitespace().collect::<String>());
        if !words.is_some_and(|words| words.eq_ignore_ascii_case("template:jinja")) {
            return Err(Error::on_line(1, "the first line of a template must be '## template: jinja'"));
        }
        let checked = template::outline(body).and_then(|outline| match Format::of_text(&outline.text) {
            Some(Format::Config) => match self.part(Format::Config, &outline.text) {
                Err(error) if !outline.is_complete && error.is_at_end_of(&outline.text) => Ok(()),
                checked => checked,
            },
            Some(Format::Script) => Ok(()),
            _ if outline.text.trim().is_empty() => Ok(()),
            _ => Err(Error::on_line(1, "a template must go on with '#cloud-config' or '#!'")),
        });
        checked.map_err(|error| error.after_lines(1))
    }

    fn message(&mut self, text: &str) -> Result {
        if text.to_ascii_lowercase().matches("multipart/").count() > MULTIPARTS_MAX {
            return Err(Error::on_line(1, format!("the limit is {MULTIPARTS_MAX} multipart messages")));
        }
        let message = mailparse::parse_mail(text.as_bytes());
        let message = message.map_err(|_| Error::on_line(1, "a header of the MIME message is malformed"))?;
        message.parts().try_for_each(|part| {
            let offset = part.raw_bytes.as_ptr().addr().saturating_sub(text.as_ptr().addr());
            let lines_before = || text.get(..offset).unwrap_or_default().matches('\n').count();
            self.mime_part(part).map_err(|error| error.after_lines(lines_before()))
        })
    }

    fn mime_part(&mut self, part: &ParsedMail<'_>) -> Result {
        if part.ctype.mimetype.starts_with("multipart/") && !part.subparts.is_empty() {
            return Ok(());
        }
        let (text, header_lines) = with_blank_line(&String::from_utf8_lossy(part.raw_bytes));
        let malformed = |_| Error::on_line(1, "this part does not match its Content-Transfer-Encoding");
        let part = mailparse::parse_mail(text.as_bytes()).map_err(malformed)?;
        let mime_type = part.ctype.mimetype.as_str();
        if mime_type.starts_with("multipart/") {
            return Err(Error::on_line(1, "the message has no part; each starts with '--' and the boundary"));
        }
        let mut bytes = part.get_body_raw().map_err(malformed)?;
        let is_compressed = mime_type.starts_with("application/")
            && ["gzip", "gunzip", "x-compress"].iter().any(|name| mime_type.contains(name));
        if is_compressed {
            bytes = format::gunzip(&bytes, PARTS_BYTES_MAX + 1)?;
        }
        let content = String::from_utf8(bytes).map_err(|_| Error::on_line(1, "this part is not UTF-8"));
        let is_guessed =
            is_compressed || matches!(mime_type, "text/plain" | "text/x-shellscript" | "text/x-not-multipart");
        let guessed = content.as_deref().ok().filter(|_| is_guessed).and_then(Format::of_text);
        let encoding = part.headers.get_first_value("Content-Transfer-Encoding").unwrap_or_default();
        let is_encoded = ["base64", "quoted-printable"].iter().any(|name| encoding.eq_ignore_ascii_case(name));
        match guessed.or_else(|| Format::of_type(mime_type)) {
            Some(format) if is_encoded => self.part(format, &content?).map_err(|error| error.within(1)),
            Some(format) => self.part(format, &content?).map_err(|error| error.after_lines(header_lines)),
            None if self.has_handler || content.is_ok_and(|text| text.trim().is_empty()) => Ok(()),
            None => Err(Error::on_line(1, UNKNOWN_TYPE)),
        }
    }
}

/// Python ends the headers at the first line that is no header, even without a blank line. Returns the part with that
/// blank line, and the number of lines that preceded its content.
fn with_blank_line(part: &str) -> (String, usize) {
    let is_name = |name: &str| name.bytes().all(|byte| byte.is_ascii_graphic());
    let is_header = |line: &&str| {
        line.starts_with([' ', '\t'])
            || line.starts_with("From ")
            || line.split_once(':').is_some_and(|(name, _)| is_name(name))
    };
    let headers: String = part.split_inclusive('\n').take_while(is_header).collect();
    let rest = part.get(headers.len()..).unwrap_or_default();
    let content = rest.strip_prefix('\n');
    (format!("{headers}\n{}", content.unwrap_or(rest)), headers.lines().count() + usize::from(content.is_some()))
}

fn check_json_patch(text: &str) -> Result {
    let json = text.replacen("#cloud-config-jsonp", "", 1);
    let invalid = |line| Error::on_line(line, r#"expected a JSON Patch: [{"op": "add", "path": "/a", "value": 1}]"#);
    let steps: Vec<serde_json::Value> = serde_json::from_str(&json).map_err(|error| invalid(error.line()))?;
    let is_valid = |step: &serde_json::Value| {
        let text = |key| step.get(key).and_then(serde_json::Value::as_str);
        let is_pointer = |key| text(key).is_some_and(|path| path.is_empty() || path.starts_with('/'));
        is_pointer("path")
            && match text("op") {
                Some("add" | "replace" | "test") => step.get("value").is_some(),
                Some("move" | "copy") => is_pointer("from"),
                op => op == Some("remove"),
            }
    };
    if steps.iter().all(is_valid) { Ok(()) } else { Err(invalid(1)) }
}
