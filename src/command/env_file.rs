//! `--env-file`: reads a file of environment variables.

use crate::failure::Failure;
use crate::output::warn;
use blixard_text::env_file;
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// Well above the limit of a job's environment, to allow for comments.
const FILE_BYTES_MAX: usize = 64 << 10;

/// The files' variables, as `env=` words that have yet to be quoted.
pub fn attributes(paths: &[PathBuf]) -> Result<Vec<String>, Failure> {
    let mut words = Vec::new();
    for path in paths {
        words.extend(read(path)?.iter().map(|(name, value)| format!("env={name}:={value}")));
    }
    Ok(words)
}

/// Prints its warnings.
fn read(path: &Path) -> Result<BTreeMap<String, String>, Failure> {
    let read = || {
        let mut bytes = Vec::new();
        std::fs::File::open(path)?.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
        if bytes.len() > FILE_BYTES_MAX {
            return Err(io::Error::other(format!("the file is too long: the limit is {FILE_BYTES_MAX} bytes")));
        }
        let text = blixard_text::decode(&bytes)?;
        env_file::parse(&text, |name| std::env::var(name).ok()).map_err(io::Error::other)
    };
    let file = read().map_err(|error| Failure::LocalFile { path: path.to_owned(), error })?;
    for warning in file.warnings() {
        warn(format!("{}: {warning}", path.display()));
    }
    Ok(file.variables)
}
