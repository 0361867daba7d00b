//! Reading a volume as a guest would see it: as a flattened copy, or in place.

use super::files::Files;
use super::nbd::NbdReader;
use crate::directory::SCRATCH;
use crate::{Reader, Result, VolumeRef, create_searchable};
use blixard_engine_host::files::remove_if_exists;
use blixard_engine_state::SnapshotId;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

/// A self-contained qcow2 file. A chain is merged into an unlinked file, because qemu-img cannot write to a pipe.
pub(super) async fn flatten(files: &Files, at: Option<SnapshotId>) -> Result<(Reader, u64)> {
    let chain = files.run(move |files| files.chain(at)).await?;
    if at.is_none() && chain.image.is_none() && chain.layers.len() == 1 {
        return files.run(|files| with_length(File::open(files.active())?)).await;
    }
    let mut copy = ScratchFile(files.volume.scratch_dir().join(files.volume.io(scratch_name).await?));
    chain.convert(&copy.0).await?;
    let open = move |_: &Files| {
        let file = File::open(&copy.0)?;
        fs::remove_file(std::mem::take(&mut copy.0))?;
        with_length(file)
    };
    files.run(open).await
}

/// Starts a sandboxed qemu-nbd, which understands every kind of qcow2 file that a guest can run on.
pub(super) async fn serve(files: &Files, at: SnapshotId) -> Result<NbdReader> {
    let chain = files.run(move |files| files.chain(Some(at))).await?;
    let (listener, client) = files.volume.io(|volume| Ok(connect_privately(volume, &scratch_name(volume)?)?)).await?;
    NbdReader::open(client, chain.serve(listener).await?).await
}

/// A listening socket that has one client and can get no other. qemu-nbd does not take a connected socket.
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

fn with_length(file: File) -> Result<(Reader, u64)> {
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
struct ScratchFile(PathBuf);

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
