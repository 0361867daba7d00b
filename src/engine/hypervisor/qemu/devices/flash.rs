//! UEFI flash: the firmware and its variable store.

use super::Argument;
use crate::qemu::files::from_run_dir;
use crate::qemu::firmware::ovmf_files;
use crate::{LaunchSpec, VarStore};
use serde_json::{Value, json};
use std::path::Path;

pub(in crate::qemu) const VARS_NODE: &str = "uefi-vars";

pub(in crate::qemu) fn arguments(spec: &LaunchSpec) -> Vec<Argument> {
    let Some(vars) = uefi_vars(spec) else { return Vec::new() };
    let is_secure = spec.boot.firmware().is_some_and(|firmware| firmware.has_secure_boot);
    let [code, _] = ovmf_files(is_secure);
    let code = json!({"driver": "file", "node-name": "uefi-code", "read-only": true, "filename": code});
    let mut arguments = vec![("-blockdev", code.to_string())];
    match vars {
        VarStore::File(path) => arguments.push(("-blockdev", file_node(VARS_NODE, path, spec).to_string())),
        VarStore::Rbd(image) => arguments.extend(super::rbd::arguments(VARS_NODE, image)),
    }
    if is_secure {
        // Only the firmware, in System Management Mode, may write the keys.
        arguments.push(("-machine", "smm=on".to_owned()));
        arguments.push(("-global", "driver=cfi.pflash01,property=secure,value=on".to_owned()));
    }
    arguments
}

pub(in crate::qemu) fn file_node(name: &str, path: &Path, spec: &LaunchSpec) -> Value {
    json!({"driver": "file", "node-name": name, "filename": from_run_dir(path, &spec.run_dir)})
}

pub(super) fn uefi_vars(spec: &LaunchSpec) -> Option<&VarStore> {
    spec.boot.firmware()?.uefi_vars.as_ref()
}
