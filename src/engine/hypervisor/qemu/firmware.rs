//! UEFI firmware: the files of Debian's `ovmf` package, and each VM's variable store.

use crate::HypervisorError;
use std::fs::File;
use std::io;
use std::os::unix::fs::{OpenOptionsExt, fchown};
use std::path::Path;

/// The firmware, without Secure Boot.
pub(super) const OVMF_CODE: &str = "/usr/share/OVMF/OVMF_CODE_4M.fd";
/// An empty variable store for it.
const OVMF_VARS: &str = "/usr/share/OVMF/OVMF_VARS_4M.fd";

/// The first of the firmware's files that is not installed.
pub fn missing_firmware() -> Option<&'static str> {
    [OVMF_CODE, OVMF_VARS].into_iter().find(|file| !Path::new(file).exists())
}

/// Checks that OVMF is installed, creates the variable store if there is none, and gives it to `owner`.
pub(super) fn prepare_uefi(vars: &Path, owner: Option<(u32, u32)>) -> Result<(), HypervisorError> {
    if let Some(missing) = missing_firmware() {
        return Err(HypervisorError::Permanent(format!(
            "firmware=uefi needs {missing}, which was not found: apt-get install ovmf, then start the VM"
        )));
    }
    let (uid, gid) = owner.unzip();
    let prepared = open_or_create(vars).and_then(|file| fchown(file, uid, gid));
    prepared.map_err(|error| {
        HypervisorError::Transient(format!("cannot create the UEFI variable store {}: {error}", vars.display()))
    })
}

fn open_or_create(vars: &Path) -> io::Result<File> {
    match File::open(vars) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        opened => return opened,
    }
    let partial = vars.with_extension("partial");
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&partial)?;
    io::copy(&mut File::open(OVMF_VARS)?, &mut file)?;
    file.sync_all()?;
    std::fs::rename(partial, vars)?;
    Ok(file)
}
