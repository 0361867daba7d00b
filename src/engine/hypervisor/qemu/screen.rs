//! The display of a running QEMU. Nothing listens: each viewer's socket is passed through the monitor.

use super::files;
use super::qmp::{self, Monitor};
use super::sockets::socket_pair;
use crate::{HypervisorError, Screen};
use async_trait::async_trait;
use blixard_util::blocking;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::net::UnixStream;
use tokio::sync::Mutex;

/// Twice the card's memory.
const PNG_BYTES_MAX: u64 = 32 << 20;
const VIEWER_FD: &str = "viewer";

#[derive(Debug)]
pub(super) struct QemuScreen {
    pub(super) monitor: Arc<Monitor>,
    /// Locked during a request, because the names of the file and the descriptor are fixed.
    pub(super) run_dir: Mutex<PathBuf>,
}

#[async_trait]
impl Screen for QemuScreen {
    /// It goes through a file, because a paused QEMU would keep every descriptor that it is given.
    async fn screenshot(&self) -> Result<Vec<u8>, HypervisorError> {
        let run_dir = self.run_dir.lock().await;
        self.monitor.execute(qmp::Screendump { filename: files::SCREENSHOT, format: "png" }).await?;
        let path = run_dir.join(files::SCREENSHOT);
        let png = blocking::run(move || take_file(&path)).await.map_err(HypervisorError::Transient)?;
        png.map_err(|error| HypervisorError::Transient(format!("cannot read the screenshot: {error}")))
    }

    async fn viewer(&self) -> Result<UnixStream, HypervisorError> {
        let _turn = self.run_dir.lock().await;
        let (own_end, qemu_end) = socket_pair()?;
        self.monitor.pass_fd(VIEWER_FD, qemu_end).await?;
        self.monitor.execute(qmp::AddClient { protocol: "vnc", fdname: VIEWER_FD }).await.map(|_| own_end)
    }
}

fn take_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    files::open(path, std::fs::File::options().read(true))?.take(PNG_BYTES_MAX).read_to_end(&mut bytes)?;
    std::fs::remove_file(path).map(|()| bytes)
}
