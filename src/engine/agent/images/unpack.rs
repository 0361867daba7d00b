//! Turns a received file into the file that is stored: decompresses it, and converts foreign formats to qcow2.
//!
//! The programs that do this run in a sandbox. Their output is as untrusted as their input and is inspected again.

use super::error::storage_error;
use super::store::ImageStore;
use blixard_engine::storage::blobs::StagedBlob;
use blixard_engine_host::sandbox::{Sandbox, SandboxError};
use blixard_engine_state::DiskFormat;
use blixard_engine_state::image::IMAGE_BYTES_MAX;
use blixard_engine_volumes::dir::format::{self, DetectedFormat};
use blixard_text::Refusal;
use blixard_util::blocking;
use bytes::BytesMut;
use std::fmt::Display;
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};

/// A file may expand to this many times its size, plus [`EXPANSION_BASE_BYTES`]. Cloud images expand 3 to 50 times.
const EXPANSION_MAX: u64 = 500;
const EXPANSION_BASE_BYTES: u64 = 256 << 20;
/// A program gets this long, plus one second for each MiB of its input.
const BASE_TIMEOUT: Duration = Duration::from_secs(600);
const READ_BYTES: usize = 1 << 20;

fn invalid(reason: impl Display) -> Refusal {
    Refusal::invalid(format!("invalid image: {reason}"))
}

/// Returns the file to store, with its format and virtual size.
pub(super) async fn unpack(store: &ImageStore, mut blob: StagedBlob) -> Result<(StagedBlob, DiskFormat, u64), Refusal> {
    let mut detected = inspect(&blob).await?;
    if let DetectedFormat::Compressed(program) = detected {
        blob = decompress(store, &blob, program).await?;
        detected = inspect(&blob).await?;
    }
    if let DetectedFormat::Foreign(format) = detected {
        blob = convert(store, blob, format).await?;
        detected = inspect(&blob).await?;
    }
    let (format, virtual_bytes) = match detected {
        DetectedFormat::Qcow2 => (DiskFormat::Qcow2, virtual_size(store, &blob, "qcow2").await?),
        DetectedFormat::Raw => (DiskFormat::Raw, blob.size_bytes),
        DetectedFormat::Iso => (DiskFormat::Iso, blob.size_bytes),
        DetectedFormat::Compressed(_) | DetectedFormat::Foreign(_) => {
            return Err(invalid("it is packed twice; unpack it first"));
        }
    };
    Ok((blob, format, virtual_bytes))
}

async fn inspect(blob: &StagedBlob) -> Result<DetectedFormat, Refusal> {
    let path = blob.path().to_owned();
    blocking::run(move || format::inspect(&path)).await.map_err(Refusal::fault)?.map_err(invalid)
}

fn sandbox<'a>(store: &ImageStore, inputs: &'a [(&'a str, &'a Path)], input_bytes: u64) -> Sandbox<'a> {
    let timeout = BASE_TIMEOUT + Duration::from_secs(input_bytes >> 20);
    Sandbox { run_as: store.sandbox_ids, inputs, output: None, timeout }
}

fn expansion_limit(blob: &StagedBlob) -> u64 {
    blob.size_bytes.saturating_mul(EXPANSION_MAX).saturating_add(EXPANSION_BASE_BYTES).min(IMAGE_BYTES_MAX)
}

fn bomb(limit: u64) -> Refusal {
    invalid(format!(
        "it expands to more than {} MiB, which looks like a compression bomb; if it is a real image, unpack it first",
        limit >> 20
    ))
}

async fn decompress(store: &ImageStore, blob: &StagedBlob, program: &str) -> Result<StagedBlob, Refusal> {
    let inputs = [("input", blob.path())];
    let sandbox = sandbox(store, &inputs, blob.size_bytes);
    let run = async {
        let (process, stdout) =
            sandbox.spawn(program, &["-dcq", "/input"]).await.map_err(|e| Refusal::fault(e.to_string()))?;
        let exit = async { process.wait().await.map_err(invalid) };
        tokio::try_join!(stage(store, stdout, expansion_limit(blob)), exit).map(|(output, ())| output)
    };
    let timed_out = |_| Err(invalid(format!("{program} timed out after {}s", sandbox.timeout.as_secs())));
    tokio::time::timeout(sandbox.timeout, run).await.unwrap_or_else(timed_out)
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

/// Has qemu-img open the image, which must not have a parent.
async fn virtual_size(store: &ImageStore, blob: &StagedBlob, format: &str) -> Result<u64, Refusal> {
    let inputs = [("input", blob.path())];
    let arguments = ["info", "--output=json", "-f", format, "/input"];
    let info = sandbox(store, &inputs, 0).run("qemu-img", &arguments).await.map_err(invalid)?;
    let info: serde_json::Value = serde_json::from_slice(&info).map_err(invalid)?;
    if info.get("backing-filename").is_some() {
        return Err(invalid(format!("the {format} image has a backing file; flatten it with qemu-img convert first")));
    }
    let bytes = info.get("virtual-size").and_then(serde_json::Value::as_u64);
    bytes.filter(|bytes| *bytes > 0).ok_or_else(|| invalid("its virtual size is 0"))
}

async fn convert(store: &ImageStore, blob: StagedBlob, format: &str) -> Result<StagedBlob, Refusal> {
    virtual_size(store, &blob, format).await?;
    let inputs = [("input", blob.path())];
    let sandbox = sandbox(store, &inputs, blob.size_bytes);
    let damaged = |error| invalid(format!("the {format} image is truncated or corrupt: {error}"));
    sandbox.run("qemu-img", &["check", "-q", "-f", format, "/input"]).await.map_err(damaged)?;
    let output = store.blobs.temp_file().map_err(storage_error)?;
    if let Some((uid, gid)) = store.sandbox_ids {
        std::os::unix::fs::chown(output.path(), Some(uid), Some(gid)).map_err(storage_error)?;
    }
    let (available, limit) = (store.blobs.available_bytes().map_err(storage_error)?, expansion_limit(&blob));
    let sandbox = Sandbox { output: Some((output.path(), available.min(limit))), ..sandbox };
    let converted = sandbox.run("qemu-img", &["convert", "-f", format, "-O", "qcow2", "/input", "/output"]).await;
    converted.map_err(|error| match error {
        SandboxError::OutputTooLarge { .. } if available < limit => storage_error(io::ErrorKind::StorageFull.into()),
        SandboxError::OutputTooLarge { .. } => bomb(limit),
        other => invalid(other),
    })?;
    drop(blob);
    stage(store, tokio::fs::File::open(output.path()).await.map_err(storage_error)?, limit).await
}
