//! The states in which a client should offer a verb. `tests/component/tree/offers.rs` compares them with the state
//! machine.

use serde_json::{Map, Value, json};

/// The kind, its verbs, the conditions on the object's `status`, and an attribute that the verb then needs.
///
/// A condition is `key=VALUE,...`, `key` for a line that is present, or `!key` for one that is absent. A verb may have
/// several rows. One without a row takes that of `*`, or else is always offered.
const OFFERS: &[(&str, &str, &[&str], &str)] = &[
    ("vms", "*", &[EXISTS], ""),
    ("vms", "start", &["state=defined,stopped,failed"], ""),
    ("vms", "stop", &["state=waiting,starting,running,paused,failed"], ""),
    ("vms", "stop", &["state=asleep"], "wake=yes"),
    ("vms", "kill", &["state=starting,running,paused,stopping,suspended,asleep"], ""),
    ("vms", "kill", &[EXISTS, "saved-memory"], ""),
    ("vms", "restart", &["state=running,paused"], ""),
    ("vms", "pause", &["state=running", "!migration"], ""),
    ("vms", "suspend", &["state=running,asleep", "disk", "!migration", "!disk-from", "!hostdevs"], ""),
    ("vms", "resume", &["state=paused,suspended,asleep"], ""),
    ("vms", "delete", &["state=defined,stopped,failed,suspended", "!protect"], ""),
    ("vms", "delete", &["state=waiting,starting,running,paused,stopping,asleep", "!protect"], "force=yes"),
    ("vms", "update", &["state=running,failed", "service", "!update", "!protect"], ""),
    ("vms", "rollback", &["rollback-to", "!update"], ""),
    ("vms", "address", &["state=defined,stopped,failed,waiting"], ""),
    ("vms", "snapshot", &[EXISTS, "disk", "node", "!migration", "!disk-from"], ""),
    ("vms", "revert remove-snapshot fork", &["snapshots"], ""),
    ("vms", "migrate", &["state=running", "!migration", "!disk-from", "!hostdevs"], ""),
    ("vms", "migrate", &["state=stopped,suspended,asleep", "!migration", "!disk-from"], ""),
    ("vms", "migrate-cancel", &["migration"], ""),
    ("vms", "migrate-cancel", &["disk-from"], ""),
    ("vms", "await-share", &[EXISTS, "awaited-shares"], ""),
    ("vms", "forget-share", &[EXISTS, "awaited-shares"], ""),
    ("vms", "blank-disk", &["disk-missing"], ""),
    ("vms", "undo-recovery", &["state=stopped,failed", "kept-volumes"], ""),
    ("vms", "move", &[EXISTS, "disk", "!migration", "!disk-from"], ""),
    ("vms", "move", &[EXISTS, "volumes", "!migration", "!disk-from"], ""),
    ("vms", "detach", &[EXISTS, "volumes"], ""),
    ("vms", "remove-nic", &[EXISTS, "nics"], ""),
    ("volumes", "delete", &["!vm"], ""),
    ("volumes", "search", &["state=missing"], ""),
    ("storage", "set forget delete", &["driver=rbd"], ""),
    ("hostdevs", "remove", &["device"], ""),
    ("hostdevs", "delete", &["!vms"], ""),
    ("backups", "run verify", &["state=ok,failed"], ""),
    ("backups", "cancel", &["state=waiting,running,verifying,overdue"], ""),
    ("backups", "pause", &["paused=no"], ""),
    ("backups", "resume", &["paused=yes"], ""),
    ("jobs", "cancel", &["state=pending,ready,assigned,running"], ""),
    ("jobs", "go", &["state=pending"], ""),
    ("jobs", "retry", &["state=failed,dead,timed-out,cancelled"], ""),
    ("jobs", "delete", &["state=succeeded,failed,dead,timed-out,cancelled"], ""),
    ("nodes", "promote", &["role=learner"], ""),
    ("nodes", "demote", &["role=voter"], ""),
    ("nodes", "cordon", &["schedule=open,draining"], ""),
    ("nodes", "drain", &["schedule=open,cordoned"], ""),
    ("nodes", "undrain uncordon", &["schedule=cordoned,draining,drained,leaving"], ""),
    ("nodes", "recover", &["state=lost"], ""),
    ("users", "unbind", &["subject"], ""),
    ("users", "disable", &["!disabled"], ""),
    ("users", "enable", &["disabled"], ""),
    ("queues", "pause", &["state=open"], ""),
    ("queues", "resume", &["state=paused"], ""),
];

/// Every state of a VM but `deleting`.
const EXISTS: &str = "state=defined,waiting,starting,running,paused,stopping,stopped,failed,suspended,asleep";

pub(super) fn of(kind: &str, verb: &str) -> Vec<Value> {
    for wanted in [verb, "*"] {
        let rows = OFFERS.iter().filter(|row| row.0 == kind && row.1.split(' ').any(|listed| listed == wanted));
        let offers = Vec::from_iter(rows.map(|(_, _, conditions, attribute)| offer(conditions, attribute)));
        if !offers.is_empty() {
            return offers;
        }
    }
    vec![offer(&[], "")]
}

fn offer(conditions: &[&str], attribute: &str) -> Value {
    let mut when = Map::new();
    for condition in conditions {
        match condition.split_once('=') {
            Some((key, values)) => when.insert(key.to_owned(), values.split(',').collect()),
            None => when.insert(condition.trim_start_matches('!').to_owned(), (!condition.starts_with('!')).into()),
        };
    }
    json!({ "when": when, "with": Value::from_iter(attribute.split_once('=')) })
}
