//! `vms/ID/usage`, `nodes/NAME/usage` and `nodes/NAME/vm-usage`: tables of the samples that each node keeps in memory.

use super::core::streams;
use super::core::table::RequestContext;
use super::forward;
use blixard_engine::local::usage::UsageRow;
use blixard_engine_state::VmId;
use blixard_fs_tree::{Handle, OpenMode};
use blixard_text::{Refusal, columns::Table, time::rfc3339};
use std::sync::Arc;

const VM_COLUMNS: &[&str] = &["time", "cpu", "memory", "disk-read", "disk-write", "net-in", "net-out", "guest-memory"];
const HOST_COLUMNS: &[&str] = &["time", "cpu", "memory", "memory-total", "disk", "disk-total"];

pub(super) fn open_vm(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if let Some(forwarded) = forward::open_vm_file(request, "usage", mode, forward::READ_TIMEOUT)? {
        return Ok(forwarded);
    }
    let (server, vm) = (request.server.clone(), VmId(request.object));
    Ok(streams::text(request, mode, move || Ok(print(VM_COLUMNS, server.host().vm_usage(vm)))))
}

pub(super) fn open_node(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if let Some(forwarded) = forward::open_node_file(request, "usage", mode)? {
        return Ok(forwarded);
    }
    let server = request.server.clone();
    Ok(streams::text(request, mode, move || Ok(print(HOST_COLUMNS, server.host().node_usage()))))
}

/// Every reader gets all rows: only confined users cannot see every VM, and they cannot see `/nodes` either.
pub(super) fn open_vms_of_node(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if let Some(forwarded) = forward::open_node_file(request, "vm-usage", mode)? {
        return Ok(forwarded);
    }
    let server = request.server.clone();
    Ok(streams::text(request, mode, move || {
        let mut table = Table::new(&[["vm"].as_slice(), VM_COLUMNS].concat());
        for (vm, row) in server.host().newest_vm_usage() {
            table.row(std::iter::once(vm.to_string()).chain(cells(row)));
        }
        Ok(table.print())
    }))
}

fn print<const N: usize>(heading: &[&str], rows: Vec<UsageRow<N>>) -> String {
    let mut table = Table::new(heading);
    for row in rows {
        table.row(cells(row));
    }
    table.print()
}

fn cells<const N: usize>(row: UsageRow<N>) -> impl Iterator<Item = String> {
    let cpu = row.cpu_permille().map(|permille| format!("{}.{}", permille / 10, permille % 10));
    let amounts = row.amounts().map(|amount| amount.map(|amount| amount.to_string()));
    [Some(rfc3339(row.time_ms)), cpu].into_iter().chain(amounts).map(Option::unwrap_or_default)
}
