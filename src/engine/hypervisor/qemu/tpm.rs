//! The TPM emulator. QEMU's sandbox forbids it to start one, so the launch does. swtpm exits when QEMU closes their
//! connection, and its state travels in the migration stream.

use super::files::{self, from_run_dir};
use super::probe::SWTPM;
use crate::{HypervisorError, LaunchSpec};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{OpenOptionsExt, fchown};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};

/// The first bytes of swtpm's state file.
const MAGIC: &[u8] = b"nilmptws";
const HEADER_BYTES: usize = 192;

/// Refuses a state that swtpm does not recognize. It would format the file, and the guest would find an empty TPM.
pub(super) fn check_state(state: &Path) -> Result<(), HypervisorError> {
    let file = match File::open(state) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened.map_err(start_error)?,
    };
    let mut start = Vec::new();
    file.take(HEADER_BYTES as u64 + 1).read_to_end(&mut start).map_err(start_error)?;
    // swtpm extends a new file before it writes the header, and may have been killed in between.
    let is_new = start.len() <= HEADER_BYTES && start.iter().all(|byte| *byte == 0);
    if is_new || start.starts_with(MAGIC) {
        return Ok(());
    }
    Err(HypervisorError::Permanent(format!(
        "its TPM state is damaged; revert to a snapshot, restore a backup, or delete {} to start with an empty TPM",
        state.display()
    )))
}

pub(super) fn start_error(error: io::Error) -> HypervisorError {
    HypervisorError::Transient(format!("cannot start its TPM: {error}"))
}

/// The command, and QEMU's end of the connection. `as_user` is the prefix that drops the daemon's privileges.
pub(super) fn command(spec: &LaunchSpec, state: &Path, as_user: Vec<String>) -> io::Result<(Command, OwnedFd)> {
    let (uid, gid) = spec.run_as.unzip();
    fchown(File::options().append(true).create(true).mode(0o600).open(state)?, uid, gid)?;
    state.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())?;
    // QEMU reports only that the emulator failed. The cause goes into the same file, and so into the VM's error.
    let errors = files::open(&spec.run_dir.join(files::STDERR), File::options().append(true).create(true))?;
    let (own_end, qemu_end) = UnixStream::pair()?;
    let mut command = Command::new("setsid");
    command.args(as_user).args([SWTPM, "socket", "--tpm2", "--terminate", "--ctrl", "type=unixio,clientfd=0"]);
    command.arg("--tpmstate").arg(format!("backend-uri=file://{}", from_run_dir(state, &spec.run_dir)));
    command.current_dir(&spec.run_dir).stdin(OwnedFd::from(own_end)).stdout(Stdio::null()).stderr(errors);
    Ok((command, qemu_end.into()))
}
