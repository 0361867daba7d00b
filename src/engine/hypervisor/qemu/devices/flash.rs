//! UEFI flash: the firmware and its variable store.

use super::Argument;
use crate::LaunchSpec;
use crate::qemu::files::from_run_dir;
use crate::qemu::firmware::ovmf_files;
use serde_json::json;
use std::path::PathBuf;

pub(in crate::qemu) fn arguments(spec: &LaunchSpec) -> Vec<Argument> {
    let Some(vars) = uefi_vars(spec) else { return Vec::new() };
    let is_secure = spec.boot.firmware().is_some_and(|firmware| firmware.has_secure_boot);
    let [code, _] = ovmf_files(is_secure);
    let code = json!({"driver": "file", "node-name": "uefi-code", "read-only": true, "filename": code});
    let vars = json!({"driver": "file", "node-name": "uefi-vars", "filename": from_run_dir(vars, &spec.run_dir)});
    let mut arguments = vec![("-blockdev", code.to_string()), ("-blockdev", vars.to_string())];
    if is_secure {
        // Only the firmware, in System Management Mode, may write the keys.
        arguments.push(("-machine", "smm=on".to_owned()));
        arguments.push(("-global", "driver=cfi.pflash01,property=secure,value=on".to_owned()));
    }
    arguments
}

pub(super) fn uefi_vars(spec: &LaunchSpec) -> Option<&PathBuf> {
    spec.boot.firmware()?.uefi_vars.as_ref()
}
