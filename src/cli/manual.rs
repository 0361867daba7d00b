//! Man pages, generated from the definition of the command line.

use super::attributes;
use std::path::Path;

/// Writes `blixard.1`, and a page for each command, such as `blixard-image-import.1`.
pub(super) fn write_pages(directory: &Path) -> Result<(), String> {
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(attributes::documented(), directory))
        .map_err(|error| format!("cannot write the man pages to {}: {error}", directory.display()))
}
