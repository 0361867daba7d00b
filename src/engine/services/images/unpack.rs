//! Turns a received file into the file that is stored: decompresses it, extracts it, and converts it to qcow2.
//!
//! The programs that do this run in a sandbox. Their output is as untrusted as their input and is inspected again.

use super::archive;
use super::error::{invalid, storage_error};
use super::store::ImageStore;
use blixard_engine::storage::blobs::StagedBlob;
use blixard_engine_host::command::package;
use blixard_engine_host::sandbox::{Sandbox, SandboxError};
use blixard_engine_state::image::{ContainerInfo, IMAGE_BYTES_MAX};
use blixard_engine_state::{DiskFormat, DiskImage};
use blixard_engine_volumes::dir::format::{self, DetectedFormat};
use blixard_text::Refusal;
use blixard_util::blocking;
use bytes::BytesMut;
use serde_json::Value;
use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use tokio::process::ChildStdout;

/// A file may expand to this many times its size, plus [`EXPANSION_BASE_BYTES`]. Cloud images expand 3 to 50 times.
const EXPANSION_MAX: u64 = 500;
const EXPANSION_BASE_BYTES: u64 = 256 << 20;
/// Enough for a compressed vmdk in an OVA in a zip file.
const LAYERS_MAX: usize = 4;
/// A program gets this long, plus one second for each MiB of its input.
const BASE_TIMEOUT: Duration = Duration::from_secs(600);
const READ_BYTES: usize = 1 << 20;
/// The listing of an archive with about 100,000 files.
const LISTING_BYTES_MAX: u64 = 16 << 20;
/// Exit codes that are no failure: data after the compressed stream, leaked clusters, and a format without a check.
const HARMLESS_EXITS: &[(&str, i32)] = &[("gzip", 2), ("lzop", 2), ("qemu-img", 3), ("qemu-img", 63)];
const EXIT_NOT_FOUND: i32 = 127;

/// The file to store.
pub(super) struct Unpacked {
    pub(super) blob: StagedBlob,
    pub(super) format: DiskFormat,
    pub(super) virtual_bytes: u64,
    pub(super) container: Option<Arc<ContainerInfo>>,
}

impl Unpacked {
    fn disk(blob: StagedBlob, format: DiskFormat, virtual_bytes: u64) -> Unpacked {
        Unpacked { blob, format, virtual_bytes, container: None }
    }
}

/// `earlier` is what the image had before its last copy was lost. An older release may have unpacked less.
pub(super) async fn unpack(
    store: &ImageStore,
    mut blob: StagedBlob,
    mut member: Option<&str>,
    earlier: Option<&DiskImage>,
) -> Result<Unpacked, Refusal> {
    let limit = blob.size_bytes.saturating_mul(EXPANSION_MAX).saturating_add(EXPANSION_BASE_BYTES).min(IMAGE_BYTES_MAX);
    for _ in 0..=LAYERS_MAX {
        if let Some(earlier) = earlier.filter(|earlier| earlier.sha256 == blob.sha256) {
            return Ok(Unpacked::disk(blob, earlier.format, earlier.virtual_bytes));
        }
        let path = blob.path().to_owned();
        let detected = blocking::run(move || format::inspect(&path)).await.map_err(Refusal::fault)?.map_err(invalid)?;
        let bytes = blob.size_bytes;
        let layer = Layer { store, inputs: [("input", blob.path())], bytes, limit };
        blob = match detected {
            DetectedFormat::Compressed(program) => layer.decompress(program).await?,
            DetectedFormat::Archive => {
                let listing = layer.run("bsdtar", &["--numeric-owner", "-tvf", "/input"], read_listing).await?;
                if archive::is_container(&listing, member) {
                    return layer.convert_container(member).await;
                }
                layer.extract(&listing, &mut member).await?
            }
            _ if member.is_some() => return Err(invalid("no archive has the file that member= names")),
            DetectedFormat::Foreign(format) => {
                let output = store.blobs.temp_file().map_err(storage_error)?;
                layer.convert(format, output.path()).await?;
                drop(blob);
                stage(store, tokio::fs::File::open(output.path()).await.map_err(storage_error)?, limit).await?
            }
            DetectedFormat::Qcow2 => {
                let virtual_bytes = layer.virtual_size("qcow2").await?;
                return Ok(Unpacked::disk(blob, DiskFormat::Qcow2, virtual_bytes));
            }
            DetectedFormat::Raw => return Ok(Unpacked::disk(blob, DiskFormat::Raw, bytes)),
            DetectedFormat::Iso => return Ok(Unpacked::disk(blob, DiskFormat::Iso, bytes)),
        };
    }
    Err(invalid(format!("it is packed more than {LAYERS_MAX} times; unpack it first")))
}

/// A file, which programs see at `/input`.
struct Layer<'a> {
    store: &'a ImageStore,
    inputs: [(&'a str, &'a Path); 1],
    bytes: u64,
    /// The largest size of its contents.
    limit: u64,
}

impl Layer<'_> {
    async fn decompress(&self, program: &str) -> Result<StagedBlob, Refusal> {
        let long_window = (program == "zstd").then_some("--long=31");
        let arguments: Vec<&str> = long_window.into_iter().chain(["-dc", "/input"]).collect();
        self.run(program, &arguments, |output| stage(self.store, output, self.limit)).await
    }

    /// Takes `wanted` if this archive has it. Otherwise it may be in an inner one.
    async fn extract(&self, listing: &str, wanted: &mut Option<&str>) -> Result<StagedBlob, Refusal> {
        let member = match archive::choose(listing, *wanted) {
            Ok(member) => {
                *wanted = None;
                member
            }
            Err(error) => archive::choose(listing, None).map_err(|_| invalid(error))?,
        };
        let arguments = ["-xOnf", "/input", "--", &member.pattern()];
        let blob = self.run("bsdtar", &arguments, |output| stage(self.store, output, self.limit)).await?;
        if blob.size_bytes == member.bytes {
            Ok(blob)
        } else {
            Err(invalid("the archive has its disk twice, or in part"))
        }
    }

    /// Has qemu-img open the image, which must not have a parent.
    async fn virtual_size(&self, format: &str) -> Result<u64, Refusal> {
        let info =
            self.run("qemu-img", &["info", "--output=json", "--image-opts", &options(format)], read_listing).await?;
        let info: Value = serde_json::from_str(&info).map_err(invalid)?;
        if info.get("backing-filename").is_some() {
            return Err(invalid(format!(
                "the {format} image has a backing file; flatten it with qemu-img convert first"
            )));
        }
        let bytes = info.get("virtual-size").and_then(Value::as_u64);
        bytes.filter(|bytes| *bytes > 0).ok_or_else(|| invalid("its virtual size is 0"))
    }

    async fn convert(&self, format: &str, output: &Path) -> Result<(), Refusal> {
        let damaged = |error: &dyn Display| invalid(format!("the {format} image is truncated or corrupt: {error}"));
        let source = options(format);
        self.virtual_size(format).await?;
        let checked = self.sandbox().run("qemu-img", &["check", "-q", "--image-opts", &source]).await;
        checked.err().filter(|error| !is_harmless(error)).map_or(Ok(()), |error| Err(damaged(&error)))?;
        // QEMU reads zeros beyond the end of a file, and its check looks only at where each block starts.
        let needed = self.run("qemu-img", &["map", "--output=json", "--image-opts", &source], end_of_data).await?;
        format::check_length(needed, self.bytes, format).map_err(invalid)?;

        self.write(self.sandbox(), output, "qemu-img", &["convert", "-O", "qcow2", "--image-opts", &source, "/output"])
            .await?
            .map(drop)
            .map_err(|error| damaged(&error))
    }

    async fn convert_container(&self, tag: Option<&str>) -> Result<Unpacked, Refusal> {
        let output = self.store.blobs.temp_file().map_err(storage_error)?;
        // An upgrade may have replaced the file.
        let program = std::env::current_exe().map_err(storage_error)?.display().to_string();
        let [input] = self.inputs;
        let sandbox = Sandbox {
            inputs: &[input, ("blixard", Path::new(program.trim_end_matches(" (deleted)")))],
            ..self.sandbox()
        };
        let limit = self.limit.to_string();
        let arguments = Vec::from_iter(["convert-container", "--", &limit].into_iter().chain(tag));
        let description =
            self.write(sandbox, output.path(), "/blixard", &arguments).await?.map_err(|error| match error {
                SandboxError::Failed { stderr, .. } if !stderr.is_empty() => {
                    invalid(stderr.trim_start_matches("blixard: "))
                }
                other => invalid(other),
            })?;
        let info: ContainerInfo = serde_json::from_slice(&description).map_err(invalid)?;
        let blob =
            stage(self.store, tokio::fs::File::open(output.path()).await.map_err(storage_error)?, self.limit).await?;
        Ok(Unpacked { virtual_bytes: blob.size_bytes, blob, format: DiskFormat::Oci, container: Some(Arc::new(info)) })
    }

    /// Runs a program that writes `/output`. The inner error is the program's own.
    async fn write(
        &self,
        sandbox: Sandbox<'_>,
        output: &Path,
        program: &str,
        arguments: &[&str],
    ) -> Result<Result<Vec<u8>, SandboxError>, Refusal> {
        if let Some((uid, gid)) = self.store.sandbox_ids {
            std::os::unix::fs::chown(output, Some(uid), Some(gid)).map_err(storage_error)?;
        }
        let available = self.store.blobs.available_bytes().map_err(storage_error)?;
        let sandbox = Sandbox { output: Some((output, available.min(self.limit))), ..sandbox };
        match sandbox.run(program, arguments).await {
            Err(SandboxError::OutputTooLarge { .. }) if available < self.limit => {
                Err(storage_error(io::ErrorKind::StorageFull.into()))
            }
            Err(SandboxError::OutputTooLarge { .. }) => Err(bomb(self.limit)),
            ended => Ok(ended),
        }
    }

    fn sandbox(&self) -> Sandbox<'_> {
        let timeout = BASE_TIMEOUT + Duration::from_secs(self.bytes >> 20);
        Sandbox { run_as: self.store.sandbox_ids, inputs: &self.inputs, output: None, timeout }
    }

    async fn run<T, F>(
        &self,
        program: &str,
        arguments: &[&str],
        read: impl FnOnce(ChildStdout) -> F,
    ) -> Result<T, Refusal>
    where
        F: Future<Output = Result<T, Refusal>>,
    {
        let sandbox = self.sandbox();
        let run = async {
            let (process, stdout) =
                sandbox.spawn(program, arguments).await.map_err(|e| Refusal::fault(e.to_string()))?;
            let exit = async {
                match process.wait().await {
                    Err(SandboxError::Failed { status, .. }) if status.code() == Some(EXIT_NOT_FOUND) => {
                        Err(Refusal::fault(format!("the node lacks {program}: apt-get install {}", package(program))))
                    }
                    Err(error) if !is_harmless(&error) => Err(invalid(error)),
                    _ => Ok(()),
                }
            };
            tokio::try_join!(read(stdout), exit).map(|(output, ())| output)
        };
        let timed_out = |_| Err(invalid(format!("{program} timed out after {}s", sandbox.timeout.as_secs())));
        tokio::time::timeout(sandbox.timeout, run).await.unwrap_or_else(timed_out)
    }
}

/// How qemu-img opens the input. By default it would round the size of a VHD down to its geometry.
fn options(format: &str) -> String {
    let driver = if format == "vhd" { "vpc,force_size_calc=current_size" } else { format };
    format!("driver={driver},file.filename=/input")
}

fn is_harmless(error: &SandboxError) -> bool {
    let SandboxError::Failed { program, status, .. } = error else { return false };
    status.code().is_some_and(|code| HARMLESS_EXITS.contains(&(program, code)))
}

fn bomb(limit: u64) -> Refusal {
    invalid(format!(
        "it expands to more than {} MiB, which looks like a compression bomb; if it is a real image, unpack it first",
        limit >> 20
    ))
}

async fn read_listing(output: ChildStdout) -> Result<String, Refusal> {
    let mut bytes = Vec::new();
    let count = output.take(LISTING_BYTES_MAX).read_to_end(&mut bytes).await.map_err(storage_error)?;
    if count as u64 == LISTING_BYTES_MAX {
        return Err(invalid("it has too many entries; extract the disk first"));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// The highest file offset in the output of `qemu-img map`, which has one extent on each line.
async fn end_of_data(output: ChildStdout) -> Result<u64, Refusal> {
    let mut output = BufReader::new(output);
    let mut line = String::new();
    let mut end = 0;
    while (&mut output).take(READ_BYTES as u64).read_line(&mut line).await.map_err(storage_error)? > 0 {
        let extent: Value = serde_json::from_str(line.trim_matches(['[', ']', ',', '\n'])).unwrap_or_default();
        let number = |key| extent.get(key).and_then(Value::as_u64);
        if let (Some(offset), Some(length)) = (number("offset"), number("length")) {
            end = offset.saturating_add(length).max(end);
        }
        line.clear();
    }
    Ok(end)
}

/// Copies a program's output into the store.
async fn stage(store: &ImageStore, mut output: impl AsyncRead + Unpin, limit: u64) -> Result<StagedBlob, Refusal> {
    let mut writer = store.blobs.writer().map_err(storage_error)?;
    loop {
        let mut buffer = BytesMut::with_capacity(READ_BYTES);
        while buffer.len() < READ_BYTES && output.read_buf(&mut buffer).await.map_err(storage_error)? > 0 {}
        if buffer.is_empty() {
            return writer.finish().map_err(storage_error);
        }
        if writer.size_bytes() + buffer.len() as u64 > limit {
            return Err(bomb(limit));
        }
        writer = writer.append(buffer.freeze()).await.map_err(storage_error)?;
    }
}
