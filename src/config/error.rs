//! Configuration errors, and the sources of values.

use std::fmt;
use std::path::PathBuf;

/// The number of errors that are printed; the rest are only counted.
const SHOWN_MAX: usize = 20;

/// The source of a value, in increasing precedence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigSource {
    Default,
    /// The configuration file.
    File {
        /// The path as the user gave it.
        path: PathBuf,
        /// Counted from 1.
        line: usize,
        /// In characters, counted from 1.
        column: usize,
    },
    Variable(String),
    Flag(&'static str),
}

impl fmt::Display for ConfigSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConfigSource::Default => f.write_str("default"),
            // The format that compilers use, so that editors can jump to the location.
            ConfigSource::File { path, line, column } => write!(f, "{}:{line}:{column}", path.display()),
            ConfigSource::Variable(name) => f.write_str(name),
            ConfigSource::Flag(flag) => f.write_str(flag),
        }
    }
}

/// One configuration error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigError {
    pub source: ConfigSource,
    /// The key, such as `trace.level`; empty if the error concerns no key, as with a syntax error.
    pub key: String,
    pub message: String,
    /// Set for an unusable default path, whose remedy `blixard doctor` shows apart.
    pub remedy: Option<&'static str>,
}

impl ConfigError {
    pub(super) fn new(source: ConfigSource, key: &str, message: String) -> ConfigError {
        ConfigError { source, key: key.to_owned(), message, remedy: None }
    }

    /// The error without its `remedy`.
    pub fn cause(&self) -> String {
        let ConfigError { source, key, message, .. } = self;
        if key.is_empty() { format!("{source}: {message}") } else { format!("{source}: {key}: {message}") }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.cause())?;
        if let Some(remedy) = self.remedy {
            write!(f, "; {remedy}")?;
        }
        Ok(())
    }
}

/// All errors in a configuration. Never empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigErrors(Vec<ConfigError>);

impl ConfigErrors {
    /// Returns `Ok` if there are no errors. Otherwise sorts the file's errors first, by position.
    pub(super) fn check_empty(mut errors: Vec<ConfigError>) -> Result<(), ConfigErrors> {
        errors.sort_by_key(|error| match error.source {
            ConfigSource::File { line, column, .. } => (line, column),
            _ => (usize::MAX, 0),
        });
        if errors.is_empty() { Ok(()) } else { Err(ConfigErrors(errors)) }
    }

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
            more => write!(f, "\nand {more} more errors"),
        }
    }
}

impl std::error::Error for ConfigErrors {}
