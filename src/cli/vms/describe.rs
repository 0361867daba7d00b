//! What `set` and `delete` say about a VM.

use blixard_client::failure::Failure;
use blixard_client::json::Object;
use blixard_client::output::print_error;
use blixard_client::vm::{follow, volume_names};
use blixard_ninep::client::Client;
use blixard_text::size;

/// The VM, and what is deleted with it.
pub(crate) fn loss(vm: &Object, with_volumes: bool) -> String {
    let volumes = Vec::from_iter(volume_names(vm)).join(" ");
    let parts = [
        vm.number("spec/disk").map(|bytes| format!("its disk of {}", size::readable(bytes))),
        Some(vm.snapshots().join(" "))
            .filter(|names| !names.is_empty())
            .map(|names| format!("its snapshots ({names})")),
        (with_volumes && !volumes.is_empty()).then(|| format!("its volumes ({volumes})")),
        vm.text("ip").map(|address| format!("its address {address}")),
    ];
    format!(
        "{} of user {}, with {}",
        vm.label(),
        vm.get("owner"),
        Vec::from_iter(parts.into_iter().flatten()).join(", ")
    )
}

/// Names the volumes that a deleted VM has left.
pub(crate) async fn remaining_volumes(client: &Client, deleted: &Object) {
    let mut names = Vec::new();
    for name in volume_names(deleted) {
        if let Ok(Some(_)) = Object::read_if_exists(client, &format!("volumes/{name}")).await {
            names.push(name);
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

/// Waits until a guest that is ready has its new keys, and says what takes effect only later.
pub(crate) async fn after_set(client: &Client, id: &str, has_keys: bool) -> Result<(), Failure> {
    let is_ready = |vm: &Object| vm.get("state") == "running" && !matches!(vm.get("cloud_init"), "" | "running");
    let vm = follow(client, id, |vm| !(has_keys && is_ready(vm) && vm.get("ssh_keys") == "pending")).await?;
    // The root disk of a disk image grows at once.
    let waits = |word: &&str| !word.starts_with("disk=") || vm.text("image_sha256").is_none();
    let pending = Vec::from_iter(vm.get("next_start").split_whitespace().filter(waits)).join(" ");
    if !pending.is_empty() {
        print_error(format_args!("{} needs a restart for {pending}", vm.label()));
    }
    match &*vm.message("ssh_keys") {
        "pending" if has_keys => print_error(format_args!("{} gets the keys when its guest is ready", vm.label())),
        outcome if has_keys && outcome.starts_with("failed") => {
            return Err(Failure::Vm(format!("VM {}: ssh-key= {outcome}; it is retried", vm.label())));
        }
        _ => {}
    }
    Ok(())
}
