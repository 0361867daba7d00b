//! `vms/ID/ip`: the VM's address without a prefix length, for `ssh user@$(cat ip)`.

use crate::fs::table::Asked;
use crate::fs::vm_text;
use crate::text::Refusal;

pub(super) fn text(asked: &Asked<'_>) -> Result<String, Refusal> {
    Ok(vm_text::vm(asked)?.ip.map(|ip| format!("{ip}\n")).unwrap_or_default())
}
