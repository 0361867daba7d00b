//! UEFI firmware: the files of Debian's `ovmf` package, and each VM's variable store.

use crate::HypervisorError;
use blixard_util::atomic_file;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::fchown;
use std::path::Path;

/// The end of the GUID of UEFI's global variables, and the name `PK`, as they stand in a variable store.
const PLATFORM_KEY: &[u8] = b"\xaa\x0d\x00\xe0\x98\x03\x2b\x8cP\0K\0\0\0";
/// The VM's user can make the file any size.
const VARS_BYTES_MAX: u64 = 1 << 20;

/// The firmware and its initial variable store. For Secure Boot, that has Microsoft's and the distribution's keys.
pub(super) fn ovmf_files(has_secure_boot: bool) -> [&'static str; 2] {
    match has_secure_boot {
        true => ["/usr/share/OVMF/OVMF_CODE_4M.secboot.fd", "/usr/share/OVMF/OVMF_VARS_4M.ms.fd"],
        false => ["/usr/share/OVMF/OVMF_CODE_4M.fd", "/usr/share/OVMF/OVMF_VARS_4M.fd"],
    }
}

/// The first of the firmware's files that is not installed.
pub fn missing_firmware(has_secure_boot: bool) -> Option<&'static str> {
    ovmf_files(has_secure_boot).into_iter().find(|file| !Path::new(file).exists())
}

/// The variable store that a new VM starts with. Fails unless OVMF is installed.
pub fn uefi_template(has_secure_boot: bool) -> Result<&'static str, HypervisorError> {
    if let Some(missing) = missing_firmware(has_secure_boot) {
        return Err(HypervisorError::Permanent(format!(
            "firmware=uefi needs {missing}, which was not found: apt-get install ovmf, then start the VM"
        )));
    }
    let [_, template] = ovmf_files(has_secure_boot);
    Ok(template)
}

/// Without a platform key, the firmware would start any program.
pub fn check_secure_boot_keys(store: &[u8]) -> Result<(), HypervisorError> {
    if store.windows(PLATFORM_KEY.len()).any(|bytes| bytes == PLATFORM_KEY) {
        return Ok(());
    }
    let template = uefi_template(true)?;
    Err(HypervisorError::Permanent(format!(
        "secure-boot=yes needs keys, and its UEFI variables have none: copy {template} to its efivars"
    )))
}

/// Creates the variable store if there is none, and gives it to `owner`.
pub(super) fn prepare_uefi(
    vars: &Path,
    has_secure_boot: bool,
    owner: Option<(u32, u32)>,
) -> Result<(), HypervisorError> {
    let (uid, gid) = owner.unzip();
    let failed = |error| {
        HypervisorError::Transient(format!("cannot create the UEFI variable store {}: {error}", vars.display()))
    };
    open_or_create(vars, uefi_template(has_secure_boot)?).and_then(|file| fchown(file, uid, gid)).map_err(failed)?;
    if !has_secure_boot {
        return Ok(());
    }
    let mut store = Vec::new();
    File::open(vars).and_then(|file| file.take(VARS_BYTES_MAX).read_to_end(&mut store)).map_err(failed)?;
    check_secure_boot_keys(&store)
}

fn open_or_create(vars: &Path, template: &str) -> io::Result<File> {
    match File::open(vars) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        opened => return opened,
    }
    atomic_file::replace(vars, 0o600, &std::fs::read(template)?)?;
    File::open(vars)
}
