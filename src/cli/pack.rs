//! Streams a directory or a file as a tar archive, while other programs may be changing the files.

use crate::exclude::Excludes;
use blixard_command::output::warn;
use futures::FutureExt;
use futures::future::BoxFuture;
use rustix::fs::{SeekFrom, seek};
use std::fs::{self, File, Metadata};
use std::io::{self, Read, Write};
use std::path::Path;
use tar::{Builder, Header};
use tokio::net::unix::pipe;

/// A file up to this size is read before its header is written, so its entry has the length that was read.
const BUFFERED_BYTES_MAX: u64 = 8 << 20;

/// How a large file's holes are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Holes {
    /// In GNU tar's sparse format, which busybox cannot extract.
    Skipped,
    Filled,
}

/// An archive, and a future to await at its end, which fails if the archive is incomplete.
pub(super) type Packing = (pipe::Receiver, BoxFuture<'static, io::Result<()>>);

/// Archives the contents of a directory.
pub(super) fn stream(directory: &Path, holes: Holes, excludes: Excludes) -> io::Result<Packing> {
    let directory = directory.to_owned();
    start(move |output| pack(&directory, holes, &excludes, output))
}

/// Archives one file under its own name.
pub(super) fn stream_file(path: &Path, holes: Holes) -> io::Result<Packing> {
    let path = path.to_owned();
    start(move |output| {
        let mut archive = Builder::new(output);
        add_file(&mut archive, &path, Path::new(path.file_name().unwrap_or_default()), holes)?;
        archive.finish()
    })
}

fn start(write: impl FnOnce(File) -> io::Result<()> + Send + 'static) -> io::Result<Packing> {
    let (sender, receiver) = pipe::pipe()?;
    let output = File::from(sender.into_blocking_fd()?);
    let packer = tokio::task::spawn_blocking(move || write(output));
    Ok((receiver, async { packer.await.map_err(io::Error::other)? }.boxed()))
}

fn pack(root: &Path, holes: Holes, excludes: &Excludes, output: impl Write) -> io::Result<()> {
    let mut archive = Builder::new(output);
    archive.follow_symlinks(false);
    let add = |path: &Path, name: &Path, metadata: &Metadata| {
        if metadata.is_dir() {
            archive.append_dir(name, path)
        } else if metadata.is_symlink() {
            archive.append_path_with_name(path, name)
        } else if metadata.is_file() {
            add_file(&mut archive, path, name, holes)
        } else {
            warn(format!("{} is a special file, and is skipped", path.display()));
            Ok(())
        }
    };
    walk(root, excludes, add, |path| warn(format!("{} was removed during the copy", path.display())))?;
    archive.finish()
}

/// Visits a directory and all in it that is not excluded. `visit` gets an entry's path, and its name in the archive.
pub(super) fn walk(
    root: &Path,
    excludes: &Excludes,
    mut visit: impl FnMut(&Path, &Path, &Metadata) -> io::Result<()>,
    on_removed: impl Fn(&Path),
) -> io::Result<()> {
    let mut pending = vec![Path::new(".").to_owned()];
    while let Some(name) = pending.pop() {
        let relative = name.strip_prefix(".").unwrap_or(&name);
        let path = root.join(relative);
        let visited = fs::symlink_metadata(&path).and_then(|metadata| {
            if metadata.is_dir() {
                for entry in fs::read_dir(&path)? {
                    let entry = entry?;
                    let is_directory = entry.file_type().is_ok_and(|file_type| file_type.is_dir());
                    if !excludes.matches(&relative.join(entry.file_name()), is_directory) {
                        pending.push(name.join(entry.file_name()));
                    }
                }
            }
            visit(&path, &name, &metadata)
        });
        match visited {
            Err(error) if error.kind() == io::ErrorKind::NotFound => on_removed(&path),
            visited => visited.map_err(|error| io::Error::new(error.kind(), format!("{name:?}: {error}")))?,
        }
    }
    Ok(())
}

/// The bytes of a file that an archive with [`Holes::Skipped`] has. A small file's holes are sent as zeros.
pub(super) fn data_bytes(path: &Path, metadata: &Metadata) -> io::Result<u64> {
    let length = metadata.len();
    if length <= BUFFERED_BYTES_MAX {
        return Ok(length);
    }
    let file = File::open(path)?;
    if !has_hole(&file, length)? {
        return Ok(length);
    }
    let (mut bytes, mut end) = (0, 0);
    // The seek fails when only a hole remains.
    while let Ok(start) = seek(&file, SeekFrom::Data(end)) {
        end = seek(&file, SeekFrom::Hole(start))?.max(start + 1);
        bytes += end - start;
        if end >= length {
            break;
        }
    }
    Ok(bytes)
}

fn add_file(archive: &mut Builder<impl Write>, path: &Path, name: &Path, holes: Holes) -> io::Result<()> {
    let mut file = File::open(path)?;
    let before = file.metadata()?;
    let mut header = Header::new_gnu();
    header.set_metadata(&before);
    if before.len() <= BUFFERED_BYTES_MAX {
        let mut data = Vec::new();
        (&file).take(BUFFERED_BYTES_MAX).read_to_end(&mut data)?;
        header.set_size(data.len() as u64);
        archive.append_data(&mut header, name, data.as_slice())?;
    } else if holes == Holes::Skipped && has_hole(&file, before.len())? {
        archive.append_file(name, &mut file)?;
        if file.metadata()?.len() != before.len() {
            return Err(io::Error::other("this sparse file changed its size while it was read; try again"));
        }
    } else {
        archive.append_data(&mut header, name, (&file).chain(io::repeat(0)).take(before.len()))?;
    }
    let version = |metadata: &Metadata| (metadata.len(), metadata.modified().ok());
    if version(&file.metadata()?) != version(&before) {
        warn(format!("{} changed during the copy", path.display()));
    }
    Ok(())
}

/// The count of blocks does not show that, because the file system may compress.
fn has_hole(file: &File, length: u64) -> io::Result<bool> {
    let first = seek(file, SeekFrom::Hole(0));
    seek(file, SeekFrom::Start(0))?;
    Ok(first.is_ok_and(|offset| offset < length))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Resizes a file once its data is being written.
    struct Resizer<'a>(&'a mut Vec<u8>, File, u64);

    impl Write for Resizer<'_> {
        fn write(&mut self, data: &[u8]) -> io::Result<usize> {
            if self.0.len() > 1 << 20 {
                self.1.set_len(self.2)?;
            }
            self.0.write(data)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_file_that_grows_or_shrinks_does_not_affect_the_others() {
        for length in [20 << 20, 10] {
            let root = tempfile::tempdir().unwrap();
            let write = |name: u8| fs::write(root.path().join(name.to_string()), "small").unwrap();
            (0..20).for_each(write);
            let log = File::create(root.path().join("log")).unwrap();
            log.set_len(10 << 20).unwrap();
            (20..40).for_each(write);
            let mut bytes = Vec::new();
            pack(root.path(), Holes::Filled, &Excludes::default(), Resizer(&mut bytes, log, length)).unwrap();
            let mut archive = tar::Archive::new(bytes.as_slice());
            let texts = archive.entries().unwrap().map(|entry| io::read_to_string(entry.unwrap()).unwrap());
            assert_eq!(texts.filter(|text| text == "small").count(), 40);
        }
    }
}
