//! The TOML configuration file parser. It records the line and column of each value.

use super::Setting;
use super::error::{ConfigError, ConfigSource};
use super::key::{ConfigKey, KEYS, ValueKind, nearest_key};
use super::value::RawValue;
use blixard_text::{NotText, attrs, decode, typography};
use std::io::Read;
use std::ops::Range;
use std::path::Path;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// A hundred times the size of a file that sets every key.
const FILE_BYTES_MAX: usize = 256 * 1024;

/// Reads a file that must exist.
pub(super) fn read(path: &Path, named_by: &ConfigSource, errors_out: &mut Vec<ConfigError>) -> Vec<Setting> {
    match std::fs::File::open(path) {
        Ok(file) => read_open(path, file, named_by, errors_out),
        Err(error) => {
            errors_out.push(unreadable(path, named_by, &error.to_string()));
            Vec::new()
        }
    }
}

/// Reads a file; a missing file has no settings.
pub(super) fn read_if_exists(path: &Path, errors_out: &mut Vec<ConfigError>) -> Vec<Setting> {
    match std::fs::File::open(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        _ => read(path, &ConfigSource::Default, errors_out),
    }
}

fn unreadable(path: &Path, named_by: &ConfigSource, reason: &str) -> ConfigError {
    let message = format!("cannot read the configuration file {}: {reason}", path.display());
    ConfigError::new(named_by.clone(), "", message)
}

fn read_open(
    path: &Path,
    file: std::fs::File,
    named_by: &ConfigSource,
    errors_out: &mut Vec<ConfigError>,
) -> Vec<Setting> {
    let mut bytes = Vec::new();
    // Read one extra byte to detect an oversized file.
    if let Err(error) = file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes) {
        errors_out.push(unreadable(path, named_by, &error.to_string()));
        return Vec::new();
    }
    if bytes.len() > FILE_BYTES_MAX {
        errors_out.push(unreadable(path, named_by, &format!("it is larger than {FILE_BYTES_MAX} bytes")));
        return Vec::new();
    }
    match decode(&bytes) {
        Ok(text) => parse(path, &text, errors_out),
        Err(NotText { line, column, encoding }) => {
            let source = ConfigSource::File { path: path.to_owned(), line, column };
            errors_out.push(ConfigError::new(source, "", format!("invalid text: it is not {encoding}")));
            Vec::new()
        }
    }
}

/// Parses the text. If it has TOML syntax errors, only those are reported, since further errors would be noise.
pub(super) fn parse(path: &Path, text: &str, errors_out: &mut Vec<ConfigError>) -> Vec<Setting> {
    let source_file = SourceFile { path, text };
    let (table, errors) = DeTable::parse_recoverable(text);
    let mut settings = Vec::new();
    if errors.is_empty() {
        source_file.walk("", table.get_ref(), &mut settings, errors_out);
    }
    for error in errors {
        let at = error.span().map_or(text.len(), |span| span.start);
        let hint = typography::hint(source_file.line_at(at)).map(|hint| format!("; {hint}")).unwrap_or_default();
        errors_out.push(source_file.error_at(at, "", format!("invalid TOML: {}{hint}", error.message())));
    }
    settings
}

/// A file's path and text, for turning byte offsets into locations.
struct SourceFile<'a> {
    path: &'a Path,
    text: &'a str,
}

impl SourceFile<'_> {
    fn source(&self, at: usize) -> ConfigSource {
        let before = self.text.get(..at).unwrap_or(self.text);
        let line = before.matches('\n').count() + 1;
        let column = before.rsplit('\n').next().map_or(0, |line| line.chars().count()) + 1;
        ConfigSource::File { path: self.path.to_owned(), line, column }
    }

    /// The line that contains the offset.
    fn line_at(&self, at: usize) -> &str {
        let start = self.text.get(..at).and_then(|before| before.rfind('\n')).map_or(0, |end| end + 1);
        self.text.get(start..).and_then(|rest| rest.lines().next()).unwrap_or_default()
    }

    fn error_at(&self, at: usize, key: &str, message: String) -> ConfigError {
        ConfigError::new(self.source(at), key, message)
    }

    fn walk(&self, before: &str, table: &DeTable<'_>, settings: &mut Vec<Setting>, errors_out: &mut Vec<ConfigError>) {
        for (word, value) in table.iter() {
            let path =
                if before.is_empty() { word.get_ref().to_string() } else { format!("{before}.{}", word.get_ref()) };
            let section = format!("{path}.");
            if let Some(key) = KEYS.iter().find(|key| key.name == path) {
                match self.raw_values(key, value) {
                    Ok(values) => settings.push(Setting { key, source: self.source(value.span().start), values }),
                    Err(error) => errors_out.extend(error),
                }
            } else if !KEYS.iter().any(|key| key.name.starts_with(&section)) {
                errors_out.push(self.unknown_key(&path, word.span()));
            } else if let DeValue::Table(inner) = value.get_ref() {
                self.walk(&path, inner, settings, errors_out);
            } else {
                let message = format!("invalid value: found {}, expected the section [{path}]", kind_of(value));
                errors_out.push(self.error_at(value.span().start, &path, message));
            }
        }
    }

    fn unknown_key(&self, path: &str, span: Range<usize>) -> ConfigError {
        let hint = match nearest_key(path) {
            Some(near) => format!("did you mean '{near}'? "),
            None => String::new(),
        };
        let names: Vec<_> = KEYS.iter().map(|key| key.name).collect();
        self.error_at(span.start, &display_key(path), format!("invalid key: {hint}valid keys: {}", names.join(", ")))
    }

    /// The raw values of a scalar or a list.
    fn raw_values(&self, key: &ConfigKey, value: &Spanned<DeValue<'_>>) -> Result<Vec<RawValue>, Vec<ConfigError>> {
        let DeValue::Array(items) = value.get_ref() else {
            // A one-element list may omit its brackets.
            return self.text(key, value).map(|text| vec![text]).map_err(|error| vec![error]);
        };
        if !key.is_list {
            return Err(vec![self.wrong_kind(key, value)]);
        }
        let mut values = Vec::new();
        let mut errors_out = Vec::new();
        for item in items.iter() {
            match self.text(key, item) {
                Ok(text) => values.push(text),
                Err(mistake) => errors_out.push(mistake),
            }
        }
        if errors_out.is_empty() { Ok(values) } else { Err(errors_out) }
    }

    fn text(&self, key: &ConfigKey, value: &Spanned<DeValue<'_>>) -> Result<RawValue, ConfigError> {
        let text = match (key.kind, value.get_ref()) {
            (_, DeValue::String(text)) => text.to_string(),
            // Normalize any base to decimal. A number that does not fit in a `u64` is passed on as written, and
            // rejected later.
            (ValueKind::Number | ValueKind::Bool, DeValue::Integer(number)) => {
                u64::from_str_radix(number.as_str(), number.radix())
                    .map_or_else(|_| number.to_string(), |n| n.to_string())
            }
            (ValueKind::Bool, DeValue::Boolean(on)) => on.to_string(),
            _ => return Err(self.wrong_kind(key, value)),
        };
        Ok(RawValue { text, source: self.source(value.span().start) })
    }

    fn wrong_kind(&self, key: &ConfigKey, value: &Spanned<DeValue<'_>>) -> ConfigError {
        let message = format!("invalid value: found {}, expected {}", kind_of(value), key.allowed);
        self.error_at(value.span().start, key.name, message)
    }
}

/// Formats a dotted key for an error message.
fn display_key(path: &str) -> String {
    attrs::shown(path)
}

fn kind_of(value: &Spanned<DeValue<'_>>) -> &'static str {
    match value.get_ref() {
        DeValue::String(_) => "a string",
        DeValue::Integer(_) => "an integer",
        DeValue::Float(_) => "a float",
        DeValue::Boolean(_) => "a boolean",
        DeValue::Datetime(_) => "a date or time",
        DeValue::Array(_) => "a list",
        DeValue::Table(_) => "a section",
    }
}
