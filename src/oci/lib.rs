//! Turns an OCI or docker-save archive into [a disk](blixard_guest::container).
//!
//! The archive is untrusted, so [`convert`] runs in a sandbox, as `blixard convert-container`. It unpacks nothing: one
//! pass over the layers builds the tree in memory, and a second streams the files that remain to mksquashfs(1).
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod archive;
mod description;
mod disk;
mod error;
mod layer;
pub mod manifest;
mod tree;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;

use archive::Archive;
pub use error::OciError;
use error::Result;
use layer::Layer;
use tree::Tree;

/// `tag` chooses among several images. `bytes_max` limits the decompressed layers together. Returns the
/// image's description, as JSON.
pub fn convert(input: &Path, output: &str, tag: Option<&str>, mut bytes_max: u64) -> Result<String> {
    let (config, description, layers) = Archive::open(input)?.image(tag)?;
    let mut tree = Tree::default();
    for (number, layer) in layers.iter().enumerate() {
        bytes_max -= layer.read(bytes_max, |index, path, inode, _| tree.apply((number, index), path, inode))?;
    }
    tree.create_dir_all(Path::new(&config.dir))?;
    let newest = tree.nodes.values().map(|node| node.inode.mtime).max().unwrap_or_default();
    disk::build(output, &config, newest, |stream| write_merged(&tree, &layers, stream))?;
    Ok(serde_json::to_string(&description)?)
}

/// Writes the tree as a tar archive.
fn write_merged(tree: &Tree, layers: &[Layer], stream: &mut dyn Write) -> Result<()> {
    let mut archive = tar::Builder::new(stream);
    let mut names = BTreeMap::<_, Vec<&Path>>::new();
    for (path, node) in &tree.nodes {
        if node.inode.kind.is_dir() {
            node.inode.append(&mut archive, path, io::empty())?;
        } else {
            names.entry(node.origin).or_default().push(path);
        }
    }
    for (number, layer) in layers.iter().enumerate() {
        layer.read(u64::MAX, |index, _, inode, data| {
            let Some((first, others)) = names.get(&(number, index)).and_then(|names| names.split_first()) else {
                return Ok(());
            };
            inode.append(&mut archive, first, data)?;
            others.iter().try_for_each(|other| inode.hard_link(first).append(&mut archive, other, io::empty()))
        })?;
    }
    Ok(archive.finish()?)
}
