//! Both halves of a share on this host, without a guest.

mod cuts;
mod events;
mod fixture;
mod hostile;
mod locks;
mod lost;
mod mount_points;
mod mounted;
mod overlaps;
mod relay;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The mode, the number of links and the contents of everything below a directory.
fn contents(root: &Path) -> io::Result<BTreeMap<PathBuf, String>> {
    let mut all = BTreeMap::new();
    let mut dirs = vec![root.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let found = path.symlink_metadata()?;
            let data = if found.is_file() { fs::read(&path)? } else { Vec::new() };
            let runs = Vec::from_iter(data.chunk_by(u8::eq).map(|run| (run[0], run.len())));
            let text = format!("{:o} {} {:?} {runs:?}", found.mode(), found.nlink(), fs::read_link(&path).ok());
            all.insert(path.strip_prefix(root).unwrap().to_owned(), text);
            dirs.extend(found.is_dir().then_some(path));
        }
    }
    Ok(all)
}
