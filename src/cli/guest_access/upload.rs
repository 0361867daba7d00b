//! Copies a file or a directory into a guest.

use super::paths::{Extent, GuestPath, copy_name, is_standard_stream, local, not_utf8};
use crate::exclude::Excludes;
use crate::pack;
use blixard_api::dump::escape;
use blixard_client::Cluster;
use blixard_client::internal::{Session, UPLOAD_SCRIPT, attribute};
use blixard_command::failure::Failure;
use blixard_command::output::warn;
use blixard_copy::PERMISSION_BITS;
use blixard_copy::pack::{Format, data_bytes, filled_holes};
use futures::future::BoxFuture;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use tokio::io::AsyncRead;

/// The data to send, with the script's arguments.
struct Source {
    data: Box<dyn AsyncRead + Unpin>,
    /// The outcome of packing a directory.
    archiver: Option<BoxFuture<'static, io::Result<()>>>,
    /// The name to use if the target is a directory; empty if there is none.
    name: String,
    /// In octal; empty if the source is a stream.
    mode: String,
}

pub(super) async fn upload(client: &Cluster, path: &Path, target: &GuestPath, extent: Extent) -> Result<(), Failure> {
    if extent == Extent::Exact {
        return upload_exactly(client, path, target).await;
    }
    let Source { data, archiver, name, mode } = Source::open(path, extent == Extent::Recursive).await?;
    let kind = if archiver.is_some() { "directory" } else { "file" };
    let session = Session::start_filter(client, &target.vm, UPLOAD_SCRIPT, &[&target.path, kind, &name, &mode]).await?;
    send(&session, path, data, archiver).await
}

async fn upload_exactly(client: &Cluster, path: &Path, target: &GuestPath) -> Result<(), Failure> {
    if is_standard_stream(path) {
        return Err(Failure::InvalidArguments("standard input has no attributes to keep; leave out -a"));
    }
    tokio::fs::metadata(path).await.map_err(local(path))?;
    // Another user's files all have an owner that means nothing in the guest.
    let keep = if rustix::process::geteuid().is_root() { "owners" } else { "modes" };
    let words = [
        attribute("unpack", &escape(target.path.as_bytes())),
        attribute("name", &escape(copy_name(path).as_bytes())),
        attribute("keep", keep),
    ];
    let session = Session::dial(client, &target.vm, &words.join(" ")).await?;
    let (data, archiver) = pack::stream(path, Format::Exact, Excludes::default()).map_err(local(path))?;
    send(&session, path, data, Some(archiver)).await
}

async fn send(
    session: &Session,
    path: &Path,
    data: impl AsyncRead + Unpin,
    archiver: Option<BoxFuture<'static, io::Result<()>>>,
) -> Result<(), Failure> {
    let input = async {
        if !session.send(data).await? {
            return Ok(());
        }
        if let Some(archiver) = archiver {
            archiver.await.map_err(local(path))?;
        }
        // This commits the copy.
        session.end_input().await.map_err(Failure::from)
    };
    let ((), warning) = session.run_script(input, async { Ok(()) }).await?;
    warning.iter().for_each(warn);
    Ok(())
}

impl Source {
    async fn open(path: &Path, recursive: bool) -> Result<Source, Failure> {
        if is_standard_stream(path) {
            let data = Box::new(tokio::io::stdin());
            return Ok(Source { data, archiver: None, name: String::new(), mode: String::new() });
        }
        let file = tokio::fs::File::open(path).await.map_err(local(path))?;
        let metadata = file.metadata().await.map_err(local(path))?;
        let mode = match metadata.is_file() || metadata.is_dir() {
            true => format!("{:o}", metadata.permissions().mode() & PERMISSION_BITS),
            false => String::new(),
        };
        let name = copy_name(path);
        let name = name.to_str().ok_or_else(|| not_utf8(name))?.to_owned();
        if !metadata.is_dir() {
            if metadata.is_file() && data_bytes(path, &metadata).is_ok_and(|bytes| bytes < metadata.len()) {
                warn(filled_holes(path));
            }
            return Ok(Source { data: Box::new(file), archiver: None, name, mode });
        }
        if !recursive {
            return Err(Failure::GuestAccess(format!("{} is a directory; use -r", path.display())));
        }
        let (data, archiver) = pack::stream(path, Format::Plain, Excludes::default()).map_err(local(path))?;
        Ok(Source { data: Box::new(data), archiver: Some(archiver), name, mode })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::process::{Command, Stdio};

    /// The guest tests run the scripts with busybox; this one runs them with the host's coreutils and GNU tar.
    #[test]
    fn both_scripts_work_with_gnu_tools() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        let run = |script: &str, args: &[&str], input: &[u8]| {
            fs::write(path("input"), input).unwrap();
            let mut command = Command::new("/bin/sh");
            command.args(["-c", script, "sh"]).args(args).current_dir(root.path()).stderr(Stdio::inherit());
            let output = command.stdin(fs::File::open(path("input")).unwrap()).output().unwrap();
            assert!(output.status.success(), "{args:?}");
            output.stdout
        };
        let download = blixard_client::internal::DOWNLOAD_SCRIPT;
        fs::create_dir(path("d")).unwrap();
        run(UPLOAD_SCRIPT, &["./d", "file", "-f $x", "640"], b"one");
        std::os::unix::fs::symlink("d/-f $x", path("link")).unwrap();
        run(UPLOAD_SCRIPT, &["./link", "file", "", ""], b"two");
        assert_eq!(run(download, &["./d/-f $x", "false"], b""), b"file 640\ntwo");

        let reply = run(download, &["./d", "true"], b"");
        let archive = reply.splitn(2, |byte| *byte == b'\n').nth(1).unwrap();
        run(UPLOAD_SCRIPT, &["./copy/", "directory", "d", "750"], archive);
        fs::write(path("copy/-f $x"), "stale").unwrap();
        run(UPLOAD_SCRIPT, &["./copy", "directory", ".", "750"], archive);
        fs::create_dir(path("unpacked")).unwrap();
        blixard_copy::unpack(archive, &path("unpacked"), blixard_copy::Attributes::OfTarget, &warn).unwrap();
        for copy in ["copy/-f $x", "unpacked/-f $x"] {
            assert_eq!(fs::read(path(copy)).unwrap(), b"two");
        }
    }
}
