//! `blixard image import tiny`: builds the small kernel image with a built-in copy of guest-image/make-tiny.
//!
//! Kernel images are never uploaded. So the build writes to the images directory of the node, which must be on this
//! host, and the node finds the result by itself.

use blixard_client::Cluster;
use blixard_client::view::{Image, NodeLocal};
use blixard_command::failure::Failure;
use blixard_command::output::print;
use blixard_text::hex;
use sha2::{Digest, Sha256};
use std::fs::{self, File, TryLockError};
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::time::timeout;

pub(super) const NAME: &str = "tiny";

const SCRIPTS: [(&str, &str); 5] = [
    ("make-tiny", include_str!("../../guest-image/make-tiny")),
    ("image.sh", include_str!("../../guest-image/image.sh")),
    ("modprobe", include_str!("../../guest-image/modprobe")),
    ("container", include_str!("../../guest-image/container")),
    ("init", include_str!("../../guest-image/init")),
];
/// Enough to download a kernel over a slow link.
const BUILD_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// A node rescans its images directory within a minute of a change.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(120);
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// Builds or updates the image, and waits until the node has registered it.
pub(super) async fn import(client: &Cluster) -> Result<(), Failure> {
    let status = client.own_node().await?;
    let node = &status.name;
    let local = status.local.unwrap_or_default();
    let images = local_images_dir(&local, node)?;
    let agent = local
        .guest_agent
        .as_deref()
        .ok_or_else(|| failure(format!("node '{node}' has no guest agent; 'blixard doctor' prints the remedy")))?;
    if image_status(client).await?.is_some_and(|image| image.format.as_deref() != Some("kernel")) {
        return Err(failure("a disk image with this name exists already; delete it with 'blixard image rm tiny'"));
    }
    let _lock = lock(images)?;
    let previous = image_hash(images).ok();
    build(images, agent).await?;
    let hash = image_hash(images).map_err(in_file(&images.join(NAME)))?;
    // Another node may have registered other files since this node registered the unchanged ones.
    let new_hash = (previous.as_ref() != Some(&hash)).then_some(hash.as_str());
    let late = |_| failure(format!("it was built, but the node has not registered it; see 'blixard node show {node}'"));
    timeout(REGISTRATION_TIMEOUT, await_registration(client, node, new_hash)).await.map_err(late)??;
    print(b"ready\n")
}

fn failure(reason: impl Into<String>) -> Failure {
    Failure::Image { name: NAME.to_owned(), reason: reason.into() }
}

fn in_file(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::LocalFile { path: path.to_owned(), error }
}

fn local_images_dir<'s>(local: &'s NodeLocal, node: &str) -> Result<&'s Path, Failure> {
    let images = local
        .images_directory
        .as_deref()
        .ok_or_else(|| failure(format!("node '{node}' hides its images directory; run this as its user")))?;
    // A system without this file is no node's host.
    let boot_id = fs::read_to_string(BOOT_ID).unwrap_or_default();
    if local.boot_id.as_deref() != Some(boot_id.trim()) {
        return Err(failure(format!("it is built on each node's own host; run this command on the host of '{node}'")));
    }
    Ok(Path::new(images))
}

/// Excludes other builds until the file is closed.
fn lock(images: &Path) -> Result<File, Failure> {
    let denied = |why: String| failure(format!("cannot build in {}: {why}", images.display()));
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::PermissionDenied => denied(format!("{error}; run this command as the user who runs the node")),
        _ => denied(error.to_string()),
    };
    fs::create_dir_all(images).map_err(failed)?;
    // The scripts are run from this directory, so its owner could replace them.
    let owner = fs::metadata(images).map_err(failed)?.uid();
    if owner != rustix::process::geteuid().as_raw() {
        return Err(denied(format!("it belongs to uid {owner}; run this command as that user")));
    }
    let mut file = File::create(images.join(".tiny.lock")).map_err(failed)?;
    file.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => denied("another import is running there; wait until it has finished".to_owned()),
        TryLockError::Error(error) => failed(error),
    })?;
    // This write also makes the node rescan, which brings back an unchanged image after `blixard image rm`.
    writeln!(file, "{}", std::process::id()).map_err(failed)?;
    Ok(file)
}

/// Returns the path of the main script.
fn write_scripts(images: &Path) -> io::Result<PathBuf> {
    let dir = images.join(".cache/setup");
    fs::create_dir_all(&dir)?;
    SCRIPTS.iter().try_for_each(|(name, text)| fs::write(dir.join(name), text))?;
    Ok(dir.join("make-tiny"))
}

async fn build(images: &Path, agent: &str) -> Result<(), Failure> {
    let script = write_scripts(images).map_err(in_file(images))?;
    if io::stderr().is_terminal() {
        let _shown =
            writeln!(io::stderr(), "building 'tiny' in {}; the first build downloads a kernel", images.display());
    }
    let mut command = tokio::process::Command::new("bash");
    command.arg(script).arg("--image-only").arg(images).arg(agent);
    command.stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true);
    match timeout(BUILD_TIMEOUT, command.status()).await {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(_)) => Err(failure("the build failed: see above")),
        Ok(Err(error)) => Err(failure(format!("cannot run bash (package bash): {error}"))),
        Err(_elapsed) => Err(failure(format!("the build timed out after {} minutes", BUILD_TIMEOUT.as_secs() / 60))),
    }
}

/// The hash under which a node registers the image: that of its files' hashes.
fn image_hash(images: &Path) -> io::Result<String> {
    let hash = |bytes: &[u8]| hex(Sha256::digest(bytes));
    let parts = ["image.toml", "kernel", "initrd"].map(|file| fs::read(images.join(NAME).join(file)).map(|b| hash(&b)));
    Ok(hash(parts.into_iter().collect::<io::Result<String>>()?.as_bytes()))
}

async fn image_status(client: &Cluster) -> Result<Option<Image>, Failure> {
    Ok(client.find(&format!("images/{NAME}")).await?)
}

async fn await_registration(client: &Cluster, node: &str, hash: Option<&str>) -> Result<(), Failure> {
    let is_registered = |status: Image| {
        status.nodes.iter().any(|name| name == node) && hash.is_none_or(|hash| status.sha256.as_deref() == Some(hash))
    };
    let mut events = client.events("").await?;
    while !image_status(client).await?.is_some_and(is_registered) {
        if events.next().await?.is_none() {
            return Err(failure("it was built, but the node stopped before it registered it"));
        }
    }
    Ok(())
}
