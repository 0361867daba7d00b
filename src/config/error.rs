//! Where a value came from, and what is wrong with it.

use std::fmt;
use std::path::PathBuf;

/// The most mistakes that are printed; the rest is counted.
const SHOWN_MAX: usize = 20;

/// Where a value came from. Later ones go before earlier ones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigSource {
    /// Nobody set it.
    Default,
    /// The configuration file.
    File {
        /// Which file, as it was named.
        path: PathBuf,
        /// Counted from 1.
        line: usize,
        /// In characters, counted from 1.
        column: usize,
    },
    /// An environment variable.
    Variable(String),
    /// A flag of the command line.
    Flag(&'static str),
}

impl fmt::Display for ConfigSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConfigSource::Default => f.write_str("default"),
            // As compilers print places, so that editors can jump there.
            ConfigSource::File { path, line, column } => write!(f, "{}:{line}:{column}", path.display()),
            ConfigSource::Variable(name) => f.write_str(name),
            ConfigSource::Flag(flag) => f.write_str(flag),
        }
    }
}

/// One mistake: where it is, which key it is about, what is wrong and what would be right.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigError {
    /// Where.
    pub source: ConfigSource,
    /// The key, as `trace.level`; empty where it is about no key (a line that is no TOML).
    pub key: String,
    /// The sentence.
    pub message: String,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.source)?;
        if !self.key.is_empty() {
            write!(f, "{}: ", self.key)?;
        }
        f.write_str(&self.message)
    }
}

/// All mistakes of a configuration: at least one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigErrors(Vec<ConfigError>);

impl ConfigErrors {
    /// Ok if there is none. Those of the file come first, as they stand in it.
    pub(super) fn check_empty(mut errors: Vec<ConfigError>) -> Result<(), ConfigErrors> {
        errors.sort_by_key(|error| match error.source {
            ConfigSource::File { line, column, .. } => (line, column),
            _ => (usize::MAX, 0),
        });
        if errors.is_empty() { Ok(()) } else { Err(ConfigErrors(errors)) }
    }

    /// Each of them.
    pub fn iter(&self) -> impl Iterator<Item = &ConfigError> {
        self.0.iter()
    }
}

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, error) in self.0.iter().take(SHOWN_MAX).enumerate() {
            let separator = if index == 0 { "" } else { "\n" };
            write!(f, "{separator}{error}")?;
        }
        match self.0.len().saturating_sub(SHOWN_MAX) {
            0 => Ok(()),
            more => write!(f, "\nand {more} more mistakes"),
        }
    }
}

impl std::error::Error for ConfigErrors {}
