//! Release fixtures: the data that each release stored, by rules number. See README.md.
#![allow(dead_code, reason = "each test executable uses a part")]

use blixard::engine::state::ENTRY_FORMAT;
use blixard::engine::state::rules::{RULES_MIGRATION, RULES_POSITIONAL, RULES_SERVED_MIN};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The fixture of the release that introduced a rules number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Release(pub u8);

impl Release {
    pub const FIRST: Release = Release(RULES_POSITIONAL);
    pub const SECOND: Release = Release(RULES_MIGRATION);
    /// The newest one that is released.
    pub const LAST: Release = Release(RULES_SERVED_MIN);
    pub const CURRENT: Release = Release(ENTRY_FORMAT);

    /// Oldest first. No release had the rules between the first and the second.
    pub fn all() -> impl Iterator<Item = Release> {
        [Release::FIRST].into_iter().chain((Release::SECOND.0..=Release::CURRENT.0).map(Release))
    }

    pub fn path(self, file: &str) -> PathBuf {
        directory().join(format!("rules-{}", self.0)).join(file)
    }

    /// The lines of a text file.
    pub fn lines(self, file: &str) -> BTreeSet<String> {
        let path = self.path(file);
        let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        text.lines().map(str::to_owned).collect()
    }

    /// Unpacks `data` or `expected` into a directory, which is created.
    pub fn unpack(self, archive: &str, into: &Path) {
        unpack(&self.path(&format!("{archive}.tar.zst")), into);
    }
}

/// Unpacks a `.tar.zst` file into a directory, which is created.
pub fn unpack(archive: &Path, into: &Path) {
    std::fs::create_dir_all(into).unwrap();
    let mut tar = Command::new("tar");
    tar.args(["--zstd", "--numeric-owner", "--warning=no-timestamp", "-xpf"]).arg(archive).arg("-C").arg(into);
    assert!(tar.status().unwrap().success(), "{tar:?}");
}

pub fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases")
}
