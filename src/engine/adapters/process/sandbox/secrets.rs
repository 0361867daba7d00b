//! Gives a job its secrets: from the daemon to the shim in a memfd, and from there into a private, read-only tmpfs.

use super::rootfs::{mount_tmpfs, remount_read_only, with_context};
use crate::process::plan::ShimPlan;
use crate::secrets::{AttemptSecret, GUEST_SECRETS_FILE, SECRETS_DIR, tmpfs_bytes, write_secrets};
use rustix::fs::{MemfdFlags, memfd_create};
use std::fs::{DirBuilder, File};
use std::io::{self, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, fchown};

const RUN_DIR: &str = "/run";

/// An anonymous file in memory with the encoded secrets; None if there are none.
pub(in crate::process) fn to_memfd(secrets: &[AttemptSecret]) -> io::Result<Option<File>> {
    if secrets.is_empty() {
        return Ok(None);
    }
    let mut file = File::from(memfd_create("secrets", MemfdFlags::CLOEXEC)?);
    write_secrets(secrets, &file)?;
    file.rewind()?;
    Ok(Some(file))
}

/// Creates the files for the job or, if it runs in a VM, for the runner. Call it inside the sandbox.
pub(in crate::process) fn mount(plan: &ShimPlan, secrets: &[AttemptSecret]) -> io::Result<()> {
    if secrets.is_empty() {
        return Ok(());
    }
    mount_tmpfs(RUN_DIR, &format!("mode=0755,size={}", tmpfs_bytes(secrets)))?;
    if plan.machine.is_some() {
        write_secrets(secrets, create(GUEST_SECRETS_FILE, plan.uid)?)?;
    } else {
        DirBuilder::new().mode(0o755).create(SECRETS_DIR).map_err(with_context(SECRETS_DIR))?;
        for secret in secrets.iter().filter(|secret| secret.as_file) {
            create(&format!("{SECRETS_DIR}/{}", secret.variable), plan.uid)?.write_all(&secret.value)?;
        }
    }
    remount_read_only(RUN_DIR)
}

fn create(path: &str, uid: u32) -> io::Result<File> {
    let file = File::options().write(true).create_new(true).mode(0o400).open(path).map_err(with_context(path))?;
    fchown(&file, Some(uid), Some(uid)).map_err(with_context(path))?;
    Ok(file)
}
