//! What `delete` says about a VM.

use blixard_client::{Cluster, view};
use blixard_command::output::print_error;
use blixard_text::size;

/// The VM, and what is deleted with it.
pub(crate) fn loss(vm: &view::Vm, with_volumes: bool) -> String {
    let mut parts = Vec::from_iter(vm.spec.disk().map(|bytes| format!("its disk of {}", size::readable(bytes))));
    if !vm.snapshots.is_empty() {
        let names = Vec::from_iter(vm.snapshots.iter().map(|snapshot| &*snapshot.name));
        parts.push(format!("its snapshots ({})", names.join(" ")));
    }
    if with_volumes && !vm.volumes.is_empty() {
        let names = Vec::from_iter(vm.volumes.iter().map(|volume| &*volume.name));
        parts.push(format!("its volumes ({})", names.join(" ")));
    }
    parts.extend(vm.ip.map(|address| format!("its address {address}")));
    format!("{} of user {}, with {}", vm.label(), vm.owner, parts.join(", "))
}

/// Names the volumes that a deleted VM has left.
pub(crate) async fn remaining_volumes(client: &Cluster, deleted: &view::Vm) {
    let mut names = Vec::new();
    for view::Attachment { name, .. } in &deleted.volumes {
        if let Ok(Some(_)) = client.find::<view::Volume>(&format!("volumes/{name}")).await {
            names.push(name.as_str());
        }
    }
    if !names.is_empty() {
        print_error(format_args!(
            "the volumes of {} stay; to remove them: blixard volume delete {}",
            deleted.label(),
            names.join(" ")
        ));
    }
}
