//! Streams a local directory or file as a tar archive.

use crate::exclude::Excludes;
use blixard_command::output::warn;
use blixard_copy::pack::{Format, Source};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::fs::File;
use std::io;
use std::path::Path;
use tokio::net::unix::pipe;

/// An archive, and a future to await at its end, which fails if the archive is incomplete.
pub(super) type Packing = (pipe::Receiver, BoxFuture<'static, io::Result<()>>);

/// Archives the contents of a directory, or one file under its own name.
pub(super) fn stream(path: &Path, format: Format, excludes: Excludes) -> io::Result<Packing> {
    let path = path.to_owned();
    let (sender, receiver) = pipe::pipe()?;
    let output = File::from(sender.into_blocking_fd()?);
    let packer = tokio::task::spawn_blocking(move || {
        let is_excluded = |path: &Path, is_directory| excludes.matches(path, is_directory);
        Source::new(&path, format, &warn).excluding(&is_excluded).pack(output)
    });
    Ok((receiver, async { packer.await.map_err(io::Error::other)? }.boxed()))
}
