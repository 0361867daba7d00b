//! A backing chain of qcow2 files, and the QEMU tools that read and copy data along it.
//!
//! The files are untrusted, so a tool runs in a sandbox that holds the chain and nothing else. Each file is mounted
//! where the header above it points, because `qemu-img rebase` cannot be given a long chain explicitly.

use super::owner::create_private;
use super::qcow2;
use super::space::{RESERVE_BYTES, check_space, usable_bytes};
use crate::directory::sync;
use crate::error::off_thread;
use crate::nbd::NBD_SCRIPT;
use crate::{Result, VolumeError, VolumeRef};
use blixard_engine_host::sandbox::{Sandbox, Sandboxed};
use serde_json::{Value, json};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The base timeout of a command. One second is added per MiB of the disk.
const BASE_TIMEOUT: Duration = Duration::from_secs(120);
/// Enough for an empty qcow2 file. With less, qemu-img would blame the size of the disk.
const EMPTY_FILE_BYTES: u64 = 1 << 20;
/// The file that a command writes, in the sandbox.
const OUTPUT: &str = "/output";

/// The file that an overlay's header names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Backing {
    /// Its path, relative to the overlay.
    pub(super) name: String,
    /// `qcow2` or `raw`.
    pub(super) format: String,
}

impl Backing {
    pub(super) fn layer(path: &Path) -> Backing {
        Backing { name: file_name(path).to_owned(), format: "qcow2".to_owned() }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Chain {
    /// The image under the first layer, and how that layer's header names it.
    pub(super) image: Option<(PathBuf, Backing)>,
    /// The qcow2 files, oldest first. They are in one directory, and none is smaller than the one before it.
    pub(super) layers: Vec<PathBuf>,
    pub(super) disk_bytes: u64,
    pub(super) volume: VolumeRef,
}

impl Chain {
    /// Only the image.
    pub(super) fn of_image(volume: &VolumeRef, image: Option<(PathBuf, Backing)>) -> Result<Chain> {
        let disk_bytes = volume.image.as_ref().ok_or(VolumeError::NoImage)?.0.virtual_bytes;
        Ok(Chain { image, layers: Vec::new(), disk_bytes, volume: volume.clone() })
    }

    /// How a header names the top of the first `depth` layers. At depth 0 that is the image.
    pub(super) fn backing(&self, depth: usize) -> Option<Backing> {
        match self.layers.iter().take(depth).next_back() {
            Some(layer) => Some(Backing::layer(layer)),
            None => self.image.as_ref().map(|(_, backing)| backing.clone()),
        }
    }

    /// Copies the whole disk to a new, self-contained file, which is not synced.
    pub(super) async fn convert(&self, to: &Path) -> Result<()> {
        create_output(&self.volume, to.to_owned()).await?;
        let source = format!("json:{}", self.as_json(self.layers.len()));
        self.qemu_img(&["convert", "-O", "qcow2", &source, OUTPUT], to, RESERVE_BYTES, None).await
    }

    /// Creates an overlay of the first `onto` layers that reads like the first `view` layers, and is not synced. It is
    /// as large as the whole chain, and reads as zeros beyond the end of the view.
    pub(super) async fn write_difference(&self, view: usize, onto: usize, to: &Path) -> Result<()> {
        self.check_headers(view.max(onto)).await?;
        create_output(&self.volume, to.to_owned()).await?;
        let bytes = self.disk_bytes.to_string();
        let backing = self.backing(view);
        let mut create = vec!["create", "-q", "-f", "qcow2", "-u"];
        create.extend(backing_options(backing.as_ref()).into_iter().chain([OUTPUT, bytes.as_str()]));
        self.qemu_img(&create, to, RESERVE_BYTES, None).await?;
        if view == onto { Ok(()) } else { self.rebase(&[], onto, to, RESERVE_BYTES).await }
    }

    /// Copies into `upper` what shows through it from the layer at `index`, which is the one below it.
    pub(super) async fn merge_up(&self, index: usize, upper: &Path) -> Result<()> {
        self.check_headers(index + 1).await?;
        // An interrupted run may have changed the header before it had flushed the data.
        self.rebase(&["-u"], index + 1, upper, 0).await?;
        self.rebase(&[], index, upper, 0).await
    }

    /// Copies `upper` into `lower`, which is at `index`. The upper layer stays as it is.
    pub(super) async fn merge_down(&self, index: usize, lower: &Path, upper: &Path) -> Result<()> {
        let node = |name: &str, backing: Value| json!({"driver": "qcow2", "file": {"driver": "file", "filename": name}, "backing": backing});
        let chain = node(file_name(upper), node(OUTPUT, self.as_json(index)));
        // qemu-img opens the upper layer for writing, although -d leaves it alone.
        self.qemu_img(&["commit", "-q", "-d", &format!("json:{chain}")], lower, 0, Some(file_name(upper))).await
    }

    /// Serves the disk over NBD to the first client of a listening socket.
    pub(super) async fn serve(&self, listener: OwnedFd) -> Result<Sandboxed> {
        let inputs = self.inputs();
        let sandbox = Sandbox { run_as: self.volume.owner, inputs: &inputs, output: None, timeout: self.timeout() };
        let source = format!("json:{}", self.as_json(self.layers.len()));
        Ok(sandbox.spawn_with("sh", &["-c", NBD_SCRIPT, &source], listener.into()).await?.0)
    }

    async fn rebase(&self, options: &[&str], onto: usize, file: &Path, reserve_bytes: u64) -> Result<()> {
        let backing = self.backing(onto);
        let mut arguments = vec!["rebase", "-q", "-f", "qcow2"];
        arguments.extend(options.iter().copied().chain(backing_options(backing.as_ref())).chain([OUTPUT]));
        self.qemu_img(&arguments, file, reserve_bytes, None).await
    }

    /// Checks that following the headers gives the first `depth` layers.
    async fn check_headers(&self, depth: usize) -> Result<()> {
        let chain = self.clone();
        let check = move |_: &VolumeRef| {
            for (depth, layer) in chain.layers.iter().take(depth).enumerate() {
                let expected = chain.backing(depth).map(|backing| backing.name);
                if qcow2::backing_name(layer) != expected {
                    let expected = expected.unwrap_or_default();
                    let message = format!("the header of {} must name '{expected}' as its backing", layer.display());
                    return Err(VolumeError::invalid(message));
                }
            }
            Ok(())
        };
        self.volume.io(check).await
    }

    /// The first `depth` layers in the syntax of `-blockdev`. Locks are off, so that a reader cannot prevent a start.
    fn as_json(&self, depth: usize) -> Value {
        let node = |backing: Value, (name, _, format): (&str, &Path, &str)| {
            let file = json!({"driver": "file", "filename": format!("/{name}"), "locking": "off"});
            match format {
                "qcow2" => json!({"driver": format, "file": file, "backing": backing}),
                _ => json!({"driver": format, "file": file}),
            }
        };
        self.files(depth).into_iter().fold(Value::Null, node)
    }

    /// The name in the sandbox, the path and the format of the image and the first `depth` layers.
    fn files(&self, depth: usize) -> Vec<(&str, &Path, &str)> {
        let image = self.image.iter();
        let image = image.map(|(path, backing)| (backing.name.trim_start_matches("../"), &**path, &*backing.format));
        image.chain(self.layers.iter().take(depth).map(|layer| (file_name(layer), &**layer, "qcow2"))).collect()
    }

    fn inputs(&self) -> Vec<(&str, &Path)> {
        self.files(self.layers.len()).into_iter().map(|(name, path, _)| (name, path)).collect()
    }

    fn timeout(&self) -> Duration {
        BASE_TIMEOUT + Duration::from_secs(self.disk_bytes >> 20)
    }

    async fn qemu_img(&self, arguments: &[&str], output: &Path, reserve: u64, writable: Option<&str>) -> Result<()> {
        let path = output.to_owned();
        let limit = self.volume.io(move |_| Ok(path.metadata()?.len().saturating_add(usable_bytes(&path, reserve)?)));
        let output = Some((output, limit.await?));
        let inputs = self.inputs();
        let sandbox = Sandbox { run_as: self.volume.owner, inputs: &inputs, output, timeout: self.timeout() };
        Ok(sandbox.run_writing(writable, "qemu-img", arguments).await.map(drop)?)
    }
}

/// Creates an empty file for a tool to fill. Returns the size that it may reach.
pub(crate) async fn create_output(volume: &VolumeRef, path: PathBuf) -> Result<u64> {
    let create = move |volume: &VolumeRef| {
        create_private(&path, volume.owner)?;
        check_space(&path, EMPTY_FILE_BYTES, RESERVE_BYTES)?;
        usable_bytes(&path, RESERVE_BYTES)
    };
    volume.io(create).await
}

/// Syncs a large file without holding up the other I/O on its volume.
pub(super) async fn flush(path: PathBuf) -> Result<()> {
    off_thread(move || sync(&path)).await
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

fn backing_options(backing: Option<&Backing>) -> Vec<&str> {
    backing.map_or_else(|| vec!["-b", ""], |backing| vec!["-b", &*backing.name, "-F", &*backing.format])
}
