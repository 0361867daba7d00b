//! UEFI flash: the firmware and its variable store.

use super::Argument;
use crate::LaunchSpec;
use crate::qemu::files::from_run_dir;
use crate::qemu::firmware::OVMF_CODE;
use serde_json::json;
use std::path::PathBuf;

pub(in crate::qemu) fn arguments(spec: &LaunchSpec) -> Vec<Argument> {
    let Some(vars) = uefi_vars(spec) else { return Vec::new() };
    let code = json!({"driver": "file", "node-name": "uefi-code", "read-only": true, "filename": OVMF_CODE});
    let vars = json!({"driver": "file", "node-name": "uefi-vars", "filename": from_run_dir(vars, &spec.run_dir)});
    vec![("-blockdev", code.to_string()), ("-blockdev", vars.to_string())]
}

pub(super) fn uefi_vars(spec: &LaunchSpec) -> Option<&PathBuf> {
    spec.boot.firmware()?.uefi_vars.as_ref()
}
