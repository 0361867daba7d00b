//! Names what the verb `forget` of a node or a storage gives up.

use blixard_client::{Cluster, view};
use blixard_command::consent::Question;
use blixard_command::failure::Failure;
use blixard_command::kind::Kind;
use blixard_command::output::print_error;
use std::io::{self, IsTerminal};

pub(super) fn gives_up_disks(kind: &Kind, verb: &str) -> bool {
    verb == "forget" && matches!(&*kind.directory, "nodes" | "storage")
}

/// Returns the question for a terminal, unless the user has agreed already.
pub(super) async fn announce(
    client: &Cluster,
    kind: &Kind,
    names: &[String],
    has_agreed: bool,
) -> Result<Option<Question>, Failure> {
    let is_named = |place: Option<&String>| place.is_some_and(|place| names.contains(place));
    let is_node = kind.directory == "nodes";
    let mut with_disks = Vec::new();
    let mut others = Vec::new();
    for vm in client.vms().await? {
        let is_on_node = is_node && (is_named(vm.node.as_ref()) || is_named(vm.disk_from.as_ref()));
        let is_in_storage = !is_node && is_named(vm.storage_name.as_ref());
        // A shared disk outlasts its node.
        if is_in_storage || is_on_node && vm.storage_name.as_deref() == Some("local") {
            with_disks.push(vm.label());
        } else if is_on_node {
            others.push(vm.label());
        }
    }
    let is_lost = |volume: &view::Volume| match is_node {
        true => is_named(volume.node.as_ref()) && volume.storage_name == "local",
        false => names.contains(&volume.storage_name),
    };
    let lost = client.filter_map("volumes", |volume| is_lost(&volume).then_some(volume)).await?;
    let (kept, volumes): (Vec<_>, Vec<_>) = lost.into_iter().partition(|volume| volume.kept_from.is_some());
    let names_of = |volumes: Vec<view::Volume>| Vec::from_iter(volumes.into_iter().map(|volume| volume.name));
    let asks = !has_agreed && io::stdin().is_terminal();
    // Without a question, it is too late for this advice.
    let advice = if asks && is_node && !with_disks.is_empty() {
        "\n  to bring those VMs back from their backups, run 'blixard node recover' first"
    } else {
        ""
    };
    let losses = [
        line("VMs whose disks and snapshots are given up", with_disks),
        advice.to_owned(),
        line("volumes that are given up", names_of(volumes)),
        line("kept volumes that are given up, with the writes since their VMs' backups", names_of(kept)),
        line("VMs that may start elsewhere, and so must no longer run there", others),
    ]
    .concat();
    let subject = format!("{} {}", kind.noun, names.join(" "));
    if asks {
        let facts = format!("This cannot be undone.{losses}\n");
        return Ok(Some(Question { facts, prompt: format!("Forget {subject}?") }));
    }
    if !losses.is_empty() {
        print_error(format_args!("forgetting {subject}:{losses}"));
    }
    Ok(None)
}

fn line(title: &str, objects: Vec<String>) -> String {
    if objects.is_empty() {
        return String::new();
    }
    format!("\n  {title} ({}): {}", objects.len(), objects.join(" "))
}
