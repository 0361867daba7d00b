//! Guesses the warnings of a write for an older node, which has no file `risks` and gives few warnings itself.
//!
//! Add nothing here: a new warning is a rule on the node.

use crate::warnings::warn_once as warn;
use blixard_client::internal::{RESTORE_COSTS, WARNED_ATTRIBUTES};
use blixard_client::{Cluster, view};
use blixard_text::attrs;
use std::collections::BTreeSet;
use std::sync::OnceLock;

/// The entry format of the first release whose nodes give all warnings.
const FIRST_WITH_RISKS: u8 = 28;

/// A command talks to one node, so one request tells.
static IS_OLDER: OnceLock<bool> = OnceLock::new();

pub async fn is_older(client: &Cluster) -> bool {
    if let Some(known) = IS_OLDER.get() {
        return *known;
    }
    // Even a guest sees this file, and unlike `risks` it costs the node nothing.
    let version = client.read_fields::<view::Version>("version").await;
    *IS_OLDER.get_or_init(|| version.is_ok_and(|version| version.entry_format < FIRST_WITH_RISKS))
}

/// `numbers` is the reply of `KIND/new` to `text`, or empty if that was not read.
pub(crate) async fn after_new(client: &Cluster, kind: &str, text: &[u8], numbers: &str) {
    match kind {
        "vms" if numbers.is_empty() => of_constraints(client, text, "labels").await,
        "vms" => of_vms(client, text, numbers.split_whitespace()).await,
        "images" => of_images(text),
        "jobs" => of_constraints(client, text, "need").await,
        "users" => of_users(client, text).await,
        _ => {}
    }
}

pub(crate) async fn after_ctl(client: &Cluster, directory: &str, text: &[u8]) {
    if let Some(vm) = directory.strip_prefix("vms/") {
        let new_name = values(text, "name").pop_first();
        of_vms(client, text, [new_name.as_deref().unwrap_or(vm)]).await;
    }
    after_call(client, directory).await;
}

/// The `call` file of a VM has given its warnings itself.
pub(crate) async fn after_call(client: &Cluster, directory: &str) {
    if let Some(user) = directory.strip_prefix("users/")
        && is_older(client).await
    {
        of_plans_of(client, user).await;
    }
}

async fn of_vms(client: &Cluster, text: &[u8], vms: impl IntoIterator<Item = &str>) {
    if WARNED_ATTRIBUTES.iter().all(|key| values(text, key).is_empty()) {
        return;
    }
    let mut warnings = BTreeSet::new();
    for vm in vms {
        warnings.extend(client.vm(vm).view().await.unwrap_or_default().warning);
    }
    // An older node has it in the status.
    if values(text, "ha").contains("restore") && !warnings.iter().any(|warning| warning.contains(RESTORE_COSTS)) {
        warn(RESTORE_COSTS);
    }
    warnings.iter().for_each(warn);
}

/// Objects and history belong to a name, so a new user gets those of a deleted namesake.
async fn of_users(client: &Cluster, text: &[u8]) {
    for name in values(text, "name") {
        let user: view::User = client.view(&format!("users/{name}")).await.unwrap_or_default();
        if let Some(inherited) = user.inherited {
            warn(format!(
                "user '{name}' inherits {inherited} of a deleted user with that name; if this is another person, run \
                 'blixard user delete {name}' and choose another name"
            ));
        }
    }
}

/// A plan runs with its owner's rights, so a change to that user can stop the backups.
async fn of_plans_of(client: &Cluster, user: &str) {
    let found = client.find::<view::User>(&format!("users/{user}")).await.unwrap_or_default();
    if found.is_some_and(|user| user.role == view::Role::Admin && !user.disabled) {
        return;
    }
    let plans: Vec<view::Plan> = client.list("backups").await.unwrap_or_default();
    for plan in plans.iter().filter(|plan| plan.owner == user) {
        for warning in &plan.warnings {
            warn(format!("plan '{}': {warning}", plan.name));
        }
    }
}

/// `key` is the attribute that lists the labels which the node must have.
async fn of_constraints(client: &Cluster, text: &[u8], key: &str) {
    let mut names = values(text, "node");
    let mut labels = values(text, key);
    if names.is_empty() && labels.is_empty() {
        return;
    }
    // A confined user may not list the nodes.
    let Ok(nodes) = client.list::<view::Node>("nodes").await else { return };
    for node in nodes {
        names.remove(&node.name);
        labels.retain(|wanted| !node.spec.labels.contains(wanted));
    }
    let names = names.iter().map(|name| format!("'{name}'"));
    for wanted in names.chain(labels.iter().map(|label| format!("with the label '{label}'"))) {
        warn(format!("there is no node {wanted}, so this cannot run yet; 'blixard node list' lists the nodes"));
    }
}

/// The comma-separated values of an attribute, on any line.
pub(crate) fn values(text: &[u8], key: &str) -> BTreeSet<String> {
    let lines = attrs::parse_lines(text).unwrap_or_default();
    let words = lines.iter().flat_map(|line| &line.attrs).filter(|word| word.key == key);
    let values = words.flat_map(|word| &word.value).flat_map(|list| list.split(','));
    values.filter(|value| !value.is_empty()).map(str::to_owned).collect()
}

/// An image of a snapshot makes a private disk readable by others.
fn of_images(text: &[u8]) {
    for line in text.split(|byte| *byte == b'\n').filter(|line| !values(line, "from").is_empty()) {
        let name = values(line, "name").pop_first().unwrap_or_default();
        if values(line, "users").is_empty() {
            warn(format!(
                "every operator can boot '{name}' and read its files; 'blixard image set {name} users=none' leaves it \
                 to you and admins"
            ));
        }
    }
}
