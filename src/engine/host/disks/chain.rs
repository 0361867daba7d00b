//! A backing chain of qcow2 files, and the qemu-img commands that copy data along it.
//!
//! The files are untrusted, so qemu-img runs in a sandbox that holds the chain and nothing else. Each file is mounted
//! where the header above it points, because `qemu-img rebase` cannot be given a long chain explicitly.

use super::qcow2::{self, Header};
use super::{Backing, set_owner, usable_bytes};
use crate::files::remove_if_exists;
use crate::sandbox::{Sandbox, SandboxError};
use blixard_util::blocking;
use serde_json::{Value, json};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The base timeout of a command. One second is added per MiB of the disk.
const BASE_TIMEOUT: Duration = Duration::from_secs(120);
/// The file that a command writes, in the sandbox.
const OUTPUT: &str = "/output";

/// The files that make up a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    /// The image under the first layer, and how that layer's header names it.
    pub image: Option<(PathBuf, Backing)>,
    /// The qcow2 files, oldest first. They are in one directory, and none is smaller than the one before it.
    pub layers: Vec<PathBuf>,
    /// The uid and gid that own the layers.
    pub owner: Option<(u32, u32)>,
}

impl Chain {
    /// How a header names the top of the first `depth` layers. At depth 0 that is the image.
    pub fn backing(&self, depth: usize) -> Option<Backing> {
        match self.layers.iter().take(depth).next_back() {
            Some(layer) => Some(Backing { name: file_name(layer).to_owned(), format: "qcow2".to_owned() }),
            None => self.image.as_ref().map(|(_, backing)| backing.clone()),
        }
    }

    /// The size of the disk as a guest sees it.
    pub fn virtual_bytes(&self) -> io::Result<u64> {
        let header = Header::read(self.layers.last().ok_or(io::ErrorKind::NotFound)?)?;
        let header = header.filter(|header| !header.has_data_file);
        header.map(|header| header.virtual_bytes).ok_or_else(|| io::Error::other("its qcow2 header is corrupt"))
    }

    /// Copies the whole disk to a new, self-contained file. Locks are off, so that the copy cannot prevent a start.
    pub async fn convert(&self, format: &str, to: &Path) -> io::Result<()> {
        self.create_output(to)?;
        self.qemu_img(&["convert", "-O", format, &format!("json:{}", self.as_qemu_json()), OUTPUT], to).await
    }

    /// Creates an overlay of the first `onto` layers that reads like the first `view` layers. It is as large as the
    /// whole chain, and reads as zeros beyond the end of the view.
    pub async fn write_difference(&self, view: usize, onto: usize, to: &Path) -> io::Result<()> {
        self.check_headers()?;
        self.create_output(to)?;
        let (bytes, backing) = (self.virtual_bytes()?.to_string(), self.backing(view));
        let mut create = vec!["create", "-q", "-f", "qcow2", "-u"];
        create.extend(backing_options(backing.as_ref()).into_iter().chain([OUTPUT, bytes.as_str()]));
        self.qemu_img(&create, to).await?;
        if view != onto {
            self.rebase(&[], onto, to).await?;
        }
        sync(to).await
    }

    /// Copies into the last layer what shows through it from the one below, which can then be deleted. The disk reads
    /// the same at every moment, with the lower layer in it.
    pub async fn absorb_lower_layer(&self) -> io::Result<()> {
        let (upper, rest) = self.layers.split_last().ok_or(io::ErrorKind::NotFound)?;
        Chain { layers: rest.to_vec(), ..self.clone() }.check_headers()?;
        // An interrupted run may have changed the header before it had flushed the data.
        self.rebase(&["-u"], rest.len(), upper).await?;
        self.rebase(&[], rest.len().saturating_sub(1), upper).await?;
        sync(upper).await
    }

    async fn rebase(&self, options: &[&str], onto: usize, file: &Path) -> io::Result<()> {
        let backing = self.backing(onto);
        let mut arguments = vec!["rebase", "-q", "-f", "qcow2"];
        arguments.extend(options.iter().copied().chain(backing_options(backing.as_ref())).chain([OUTPUT]));
        self.qemu_img(&arguments, file).await
    }

    /// Checks that following the headers gives this chain.
    fn check_headers(&self) -> io::Result<()> {
        for (depth, layer) in self.layers.iter().enumerate() {
            let expected = self.backing(depth).map(|backing| backing.name);
            if qcow2::backing_name(layer) != expected {
                let (layer, expected) = (layer.display(), expected.unwrap_or_default());
                return Err(io::Error::other(format!("the header of {layer} must name '{expected}' as its backing")));
            }
        }
        Ok(())
    }

    /// The chain in the syntax of `-blockdev`, with the paths that it has in the sandbox.
    fn as_qemu_json(&self) -> Value {
        let node = |backing: Value, (name, _, format): (&str, &Path, &str)| {
            let file = json!({"driver": "file", "filename": format!("/{name}"), "locking": "off"});
            match format {
                "qcow2" => json!({"driver": format, "file": file, "backing": backing}),
                _ => json!({"driver": format, "file": file}),
            }
        };
        self.files().into_iter().fold(Value::Null, node)
    }

    /// The name in the sandbox, the path and the format of each file, image first.
    fn files(&self) -> Vec<(&str, &Path, &str)> {
        let image = self.image.iter();
        let image = image.map(|(path, backing)| (backing.name.trim_start_matches("../"), &**path, &*backing.format));
        image.chain(self.layers.iter().map(|layer| (file_name(layer), &**layer, "qcow2"))).collect()
    }

    fn create_output(&self, path: &Path) -> io::Result<()> {
        // A new inode: a process that was killed a moment ago may still hold the old one.
        remove_if_exists(path)?;
        File::create(path).and_then(|_| set_owner(path, self.owner))
    }

    async fn qemu_img(&self, arguments: &[&str], output: &Path) -> io::Result<()> {
        let inputs: Vec<(&str, &Path)> = self.files().into_iter().map(|(name, path, _)| (name, path)).collect();
        let bytes_max = output.metadata()?.len().saturating_add(usable_bytes(output)?);
        let timeout = BASE_TIMEOUT + Duration::from_secs(self.virtual_bytes()? >> 20);
        let sandbox = Sandbox { run_as: self.owner, inputs: &inputs, output: Some((output, bytes_max)), timeout };
        match sandbox.run("qemu-img", arguments).await {
            Ok(_stdout) => Ok(()),
            Err(SandboxError::OutputTooLarge { .. }) => Err(io::ErrorKind::StorageFull.into()),
            Err(error) => Err(io::Error::other(error)),
        }
    }
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

fn backing_options(backing: Option<&Backing>) -> Vec<&str> {
    backing.map_or_else(|| vec!["-b", ""], |backing| vec!["-b", &*backing.name, "-F", &*backing.format])
}

/// Flushes a file or a directory to stable storage.
pub async fn sync(path: &Path) -> io::Result<()> {
    let file = File::open(path)?;
    blocking::run(move || file.sync_all()).await.map_err(io::Error::other)?
}
