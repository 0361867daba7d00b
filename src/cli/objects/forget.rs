//! Names what the verb `forget` of a node or a storage gives up.

use crate::kind::Kind;
use blixard_client::failure::Failure;
use blixard_client::json::{self, Object};
use blixard_client::output::{confirm, print_error};
use blixard_ninep::client::Client;
use std::io::{self, IsTerminal};

pub(super) fn gives_up_disks(kind: &Kind, verb: &str) -> bool {
    verb == "forget" && !kind.facts.holds_disks_as.is_empty()
}

/// Asks on a terminal, unless the user has agreed already.
pub(super) async fn announce(client: &Client, kind: &Kind, names: &[String], has_agreed: bool) -> Result<(), Failure> {
    let is_named = |object: &Object, key: &str| names.iter().any(|name| name == object.get(key));
    let there = |object: Object| kind.facts.holds_disks_as.iter().any(|key| is_named(&object, key)).then_some(object);
    // A shared disk outlasts its node.
    let loses_disk = |object: &Object| object.get("storage_name") == "local" || is_named(object, "storage_name");
    let vms = json::filter_map(client, "vms", there).await?;
    let (with_disks, others) = vms.into_iter().partition(loses_disk);
    let mut volumes = json::filter_map(client, "volumes", there).await?;
    volumes.retain(loses_disk);
    let losses = [
        line("VMs whose disks and snapshots are given up", with_disks),
        line("volumes that are given up", volumes),
        line("VMs that may start elsewhere, and so must no longer run there", others),
    ]
    .concat();
    let subject = format!("{} {}", kind.facts.noun, names.join(" "));
    if !has_agreed && io::stdin().is_terminal() {
        return confirm(&format!("This cannot be undone.{losses}\nForget {subject}?"));
    }
    if !losses.is_empty() {
        print_error(format_args!("forgetting {subject}:{losses}"));
    }
    Ok(())
}

fn line(title: &str, objects: Vec<Object>) -> String {
    if objects.is_empty() {
        return String::new();
    }
    format!("\n  {title} ({}): {}", objects.len(), Vec::from_iter(objects.iter().map(Object::label)).join(" "))
}
