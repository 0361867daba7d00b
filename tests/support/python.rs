//! The Python environment with the third-party packages that tests use.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Its interpreter. `./test all` builds it; otherwise it is built here, once for all test processes.
pub fn python() -> PathBuf {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap();
    let lock = std::fs::File::create(target.join(".python.lock")).unwrap();
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive).unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/make-python");
    assert!(Command::new(script).arg(target).status().unwrap().success(), "tests/fixtures/make-python failed");
    target.join("python/bin/python")
}
