//! The guest images that the tests boot.

use std::path::{Path, PathBuf};
use std::process::Command;

/// The directory with the `tiny` image. `./test` builds it and sets `BLIXARD_IMAGES`; otherwise it is built here, once
/// for all test processes.
pub fn images() -> PathBuf {
    if let Some(images) = std::env::var_os("BLIXARD_IMAGES") {
        return images.into();
    }
    build_image("guest-image", "make-tiny")
}

/// The directory of an image with the Linux 9P client: `peer` or `peer-6.12`.
#[allow(dead_code, reason = "one of the tests that share this file boots it")]
pub fn peer(name: &str) -> PathBuf {
    build_image("tests/fixtures", "make-peer").join(name)
}

/// The Debian cloud image. Building it needs the package mirror, so `./test all` does so in advance.
#[allow(dead_code, reason = "one of the tests that share this file boots it")]
pub fn cloud_image() -> PathBuf {
    let default = || Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("cloud/debian.qcow2");
    let image = std::env::var_os("BLIXARD_CLOUD_IMAGE").map_or_else(default, PathBuf::from);
    assert!(image.exists(), "there is no cloud image: run tests/fixtures/make-cloud-image {}", image.display());
    image
}

/// Builds an image in the shared image directory, unless it is up to date.
fn build_image(directory: &str, script: &str) -> PathBuf {
    let images = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap().join("images");
    std::fs::create_dir_all(&images).unwrap();
    let lock = std::fs::File::create(images.join(".lock")).unwrap();
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive).unwrap();
    // Check only once per test run, because the check takes a second.
    let (run, stamp_file) = (std::env::var("NEXTEST_RUN_ID").ok(), images.join(format!(".{script}.run")));
    if run.is_some() && std::fs::read_to_string(&stamp_file).ok() == run {
        return images;
    }
    let mut make = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join(directory).join(script));
    make.arg(&images).args((script == "make-tiny").then_some(env!("CARGO_BIN_EXE_blixard-guest")));
    assert!(make.status().unwrap().success(), "{script} failed");
    std::fs::write(stamp_file, run.unwrap_or_default()).unwrap();
    images
}
