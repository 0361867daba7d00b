//! The message of a failed update: its cause, the last output of the new version, and the commands that go back.

use super::logs::indented_output;
use blixard_client::Cluster;
use blixard_client::view::{self, Health, VmState};
use blixard_command::failure::Failure;

/// For a command that has stopped waiting. `work` is `update` or `rollback`.
pub(super) fn unfinished(cause: &str, work: &str, name: &str) -> Failure {
    Failure::Vm(format!("{cause} the {work} of VM {name} goes on; see 'blixard show {name}'"))
}

/// None if the VM's last update has not failed. `before` is the VM as it was before that update.
pub(super) async fn explain(client: &Cluster, before: &view::Vm, status: &view::Vm) -> Option<Failure> {
    let (name, reason) = (status.label(), status.update_error.as_ref()?);
    let mut message = format!("the update of VM {name} has failed: {reason}");
    message.extend(indented_output(client, &format!("vms/{}/update-output", status.id)).await);
    if let Some(snapshot) = &status.update_fallback {
        message += &way_back(status, snapshot);
    }
    if has_relevant_snapshots(before, status) {
        for (other, snapshot) in status.update_snapshots.iter().filter_map(|path| path.split_once('/')) {
            message += &revert_of_other(client, &name, other, snapshot).await;
        }
        for (other, snapshot) in status.update_first_snapshots.iter().filter_map(|path| path.split_once('/')) {
            message += &format!(
                "\nAn earlier update has failed too. If that has damaged {other}, and you have not reverted it since, \
                 revert to {snapshot} instead."
            );
        }
    }
    Some(Failure::Vm(message))
}

fn way_back(status: &view::Vm, snapshot: &str) -> String {
    let name = status.label();
    let visitors = if status.state == VmState::Running { "\nThe failed version still gets visitors." } else { "" };
    if status.rollback_to.is_some() {
        return format!(
            "{visitors}\nThis saves its state, and goes back to the old version with its settings and data:\n  \
             blixard rollback {name}"
        );
    }
    // No version of the VM is known to have worked.
    let save =
        if visitors.is_empty() { String::new() } else { format!(" 'blixard snapshot create {name}' saves its data.") };
    let start = if status.state == VmState::Stopped { format!(" && blixard start {name}") } else { String::new() };
    format!(
        "{visitors}{save}\nThis goes back to the old version, and discards what the VM has written since that \
         snapshot:\n  blixard snapshot revert {name} {snapshot} --with-image{start}"
    )
}

/// False if the snapshots of other VMs are left over from an earlier update, and a working version has run since.
/// Reverting them would discard its data for nothing.
fn has_relevant_snapshots(before: &view::Vm, status: &view::Vm) -> bool {
    let was_working = before.state == VmState::Running && before.health != Some(Health::Unhealthy);
    let continues_failure = before.update_error.is_some() && !was_working;
    status.update_snapshots != before.update_snapshots || continues_failure
}

async fn revert_of_other(client: &Cluster, name: &str, other: &str, snapshot: &str) -> String {
    let status = client.vm(other).view().await.unwrap_or_default();
    let time = status.snapshot(snapshot).map_or("the update", |snapshot| &snapshot.created);
    format!(
        "\nIf the failed version has damaged {other}, this discards what {other} has written since {time}:\n  \
         blixard stop {name} && blixard snapshot revert {other} {snapshot} && blixard start {name}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vm(fields: &str) -> view::Vm {
        serde_json::from_str(&format!(r#"{{"name":"web",{fields}}}"#)).unwrap()
    }

    #[test]
    fn only_a_node_without_rollback_gets_the_revert() {
        assert!(way_back(&vm(r#""state":"running","rollback_to":"s""#), "s").ends_with("\n  blixard rollback web"));
        assert!(way_back(&vm(r#""state":"stopped""#), "s").ends_with("revert web s --with-image && blixard start web"));
    }

    #[test]
    fn the_snapshots_of_an_earlier_success_are_not_offered() {
        let failed = vm(r#""update_error":"no room","update_snapshots":["db/a"]"#);
        assert!(!has_relevant_snapshots(&vm(r#""state":"running","update_snapshots":["db/a"]"#), &failed));
        assert!(has_relevant_snapshots(&vm(r#""state":"running","update_snapshots":["db/old"]"#), &failed));
        assert!(has_relevant_snapshots(
            &vm(r#""state":"failed","update_error":"x","update_snapshots":["db/a"]"#),
            &failed
        ));
    }
}
