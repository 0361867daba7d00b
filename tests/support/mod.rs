//! Fixtures and helpers that the test executables and benchmarks share.

#![allow(dead_code, reason = "each executable uses a part")]

pub mod boot_counter;
pub mod failpoint;
pub mod image_hashes;
pub mod images;
pub mod leftovers;
pub mod namespace;
pub mod ninepfuse;
pub mod port;
pub mod python;
pub mod random;
pub mod releases;
pub mod skip;
pub mod table;
pub mod wait;

/// The text with a last newline if the file takes lines, so that they are all one transaction.
pub fn as_written(path: &str, text: &str) -> Vec<u8> {
    let takes_lines = blixard::api::behaviour::Behaviour::of_path(path).writes.takes_lines();
    if takes_lines { blixard::text::lines::terminated(text.into()) } else { text.into() }
}
