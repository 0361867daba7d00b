//! The format stamp of a data directory: the file `format`, which holds the highest rules number that the directory
//! was used under.
//!
//! It is checked before anything else in the directory is opened. It is raised before any other part of the node sees
//! the new rules, so it also covers the local files that those rules allow. A directory of the first release has none.

use super::data_dir_error::DataDirError;
use blixard_engine_state::ENTRY_FORMAT;
use blixard_engine_state::rules::RULES_POSITIONAL;
use blixard_text::attrs::shown;
use blixard_util::atomic_file;
use std::io;
use std::path::{Path, PathBuf};

const FILE: &str = "format";

/// The format stamp of one data directory.
#[derive(Debug, Clone)]
pub struct FormatStamp {
    path: PathBuf,
    /// None if the file does not exist yet.
    rules: Option<u8>,
}

impl FormatStamp {
    /// Reads the stamp without changing anything. The directory need not exist.
    ///
    /// # Errors
    /// The format is not one that this release supports, or the file cannot be read.
    pub(crate) fn read(directory: &Path) -> Result<FormatStamp, DataDirError> {
        let path = directory.join(FILE);
        let bytes = match std::fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(FormatStamp { path, rules: None }),
            Err(error) => return Err(DataDirError::Io { path, error }),
        };
        let text = String::from_utf8_lossy(&bytes);
        match text.trim().parse() {
            Ok(rules @ RULES_POSITIONAL..=ENTRY_FORMAT) => Ok(FormatStamp { path, rules: Some(rules) }),
            _ => Err(DataDirError::Format { path: directory.to_owned(), found: shown(text.trim()) }),
        }
    }

    /// Records durably that the directory is used under these rules. The stamp never decreases.
    pub fn raise(&mut self, rules: u8) -> Result<(), DataDirError> {
        if self.rules >= Some(rules) {
            return Ok(());
        }
        atomic_file::replace(&self.path, 0o600, format!("{rules}\n").as_bytes())
            .map_err(|error| DataDirError::Io { path: self.path.clone(), error })?;
        self.rules = Some(rules);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stamp_never_decreases() {
        let directory = tempfile::tempdir().unwrap();
        for (rules, stored) in [(16, "16\n"), (17, "17\n"), (16, "17\n")] {
            FormatStamp::read(directory.path()).unwrap().raise(rules).unwrap();
            assert_eq!(std::fs::read_to_string(directory.path().join(FILE)).unwrap(), stored);
        }
    }

    #[test]
    fn a_newer_or_unknown_stamp_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        for text in [&(ENTRY_FORMAT + 1).to_string(), "15", "1000", "", "seventeen"] {
            std::fs::write(directory.path().join(FILE), text).unwrap();
            assert!(matches!(FormatStamp::read(directory.path()), Err(DataDirError::Format { .. })), "{text:?}");
        }
    }
}
