//! The temporary files and sockets of readers.

use crate::directory::SCRATCH;
use crate::error::off_thread;
use crate::{Reader, Result, VolumeRef, create_searchable};
use blixard_engine_host::files::remove_if_exists;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// A listening socket that has one client and can get no other. qemu-nbd does not take a connected socket.
pub(crate) async fn private_socket(volume: &VolumeRef) -> Result<(OwnedFd, UnixStream)> {
    volume.io(|volume| Ok(connect_privately(volume, &scratch_name(volume)?)?)).await
}

fn connect_privately(volume: &VolumeRef, name: &str) -> io::Result<(OwnedFd, UnixStream)> {
    // The full path may be too long for a socket address.
    let directory = File::open(volume.scratch_dir())?;
    let path = format!("/proc/self/fd/{}/{name}", directory.as_raw_fd());
    let listener = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    rustix::net::bind(&listener, &SocketAddrUnix::new(&*path)?)?;
    let client = fs::set_permissions(&path, PermissionsExt::from_mode(0o600))
        .and_then(|()| Ok(rustix::net::listen(&listener, 1)?))
        .and_then(|()| UnixStream::connect(&path));
    fs::remove_file(path)?;
    Ok((listener, client?))
}

pub(crate) fn with_length(file: File) -> Result<(Reader, u64)> {
    let length = file.metadata()?.len();
    Ok((Box::new(file), length))
}

/// An unused name in the VM's local directory, which this node can clean up even after the VM has left.
fn scratch_name(volume: &VolumeRef) -> Result<String> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    create_searchable(&volume.scratch_dir())?;
    Ok(format!("{SCRATCH}{}", NEXT.fetch_add(1, Ordering::Relaxed)))
}

/// The file is unlinked on drop, unless the path has been taken.
pub(crate) struct ScratchFile(PathBuf);

impl ScratchFile {
    /// Only chooses the name.
    pub(crate) async fn new(volume: &VolumeRef) -> Result<ScratchFile> {
        Ok(ScratchFile(volume.scratch_dir().join(volume.io(scratch_name).await?)))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) async fn into_file(mut self) -> Result<File> {
        off_thread(move || {
            let file = File::open(self.path())?;
            fs::remove_file(std::mem::take(&mut self.0))?;
            Ok(file)
        })
        .await
    }

    pub(crate) async fn into_reader(self) -> Result<(Reader, u64)> {
        let file = self.into_file().await?;
        off_thread(|| with_length(file)).await
    }
}

impl Drop for ScratchFile {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.0);
        if let Some(runtime) = tokio::runtime::Handle::try_current().ok().filter(|_| path != PathBuf::new()) {
            runtime.spawn_blocking(move || {
                if let Err(error) = remove_if_exists(&path) {
                    blixard_util::warn!(file = %path.display(), %error, "an exported copy cannot be removed");
                }
            });
        }
    }
}
