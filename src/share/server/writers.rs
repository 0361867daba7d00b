//! Lets the writable shares of one directory notice each other, through locks on the directory itself.

use std::fs::File;
use std::io;
use std::path::Path;

use super::locks::{set_range, test_range};
use crate::protocol::{LockMode, Range, Version};

/// Each share locks the byte at the number of its guest's version.
const ANY_VERSION: Range = Range { first: Version::One as u64, last: Version::Two as u64 };

/// Stands for a writable share until it is dropped.
pub struct Writer {
    _directory: File,
    /// There is another writable share, and one of the two guests keeps its locks to itself.
    pub is_at_risk: bool,
}

impl Writer {
    pub fn register(dir: &Path, guest: Version) -> io::Result<Writer> {
        let directory = File::open(dir)?;
        set_range(&directory, byte_of(guest), LockMode::Shared)?;
        let unsafe_partners = if guest == Version::One { ANY_VERSION } else { byte_of(Version::One) };
        let is_at_risk = test_range(&directory, unsafe_partners, LockMode::Exclusive)?.is_some();
        Ok(Writer { _directory: directory, is_at_risk })
    }
}

fn byte_of(version: Version) -> Range {
    Range { first: version as u64, last: version as u64 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Version::{One, Two};

    #[test]
    fn a_second_writer_is_at_risk_if_either_guest_is_old() {
        let dir = tempfile::tempdir().unwrap();
        for (first, second, expected) in [(One, One, true), (One, Two, true), (Two, One, true), (Two, Two, false)] {
            let writers = [first, second].map(|guest| Writer::register(dir.path(), guest).unwrap());
            assert_eq!(writers.map(|writer| writer.is_at_risk), [false, expected]);
        }
    }
}
