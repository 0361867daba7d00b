//! `vms/ID/ip`: the VM's address without a prefix length, for `ssh user@$(cat ip)`.

use super::render;
use crate::core::table::RequestContext;
use blixard_text::Refusal;

pub(super) fn text(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(render::vm(request)?.ip.map(|ip| format!("{ip}\n")).unwrap_or_default())
}
