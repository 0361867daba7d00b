//! What a new job does not do as its user expects.

use crate::warning::Warning;
use crate::write::Write;
use blixard_engine_state::{AccessTarget, Command, Role, VmSpec};

/// The options of common programs that take a password as their value.
const PASSWORD_OPTIONS: [&str; 3] = ["--password", "--requirepass", "--token"];

/// The job is accepted, because such a node may join later.
pub(super) fn unmet_constraints(write: &Write<'_>) -> Vec<Warning> {
    let Command::JobNew { request, .. } = write.command else { return Vec::new() };
    // A confined user may not list the nodes.
    if !write.may_see(AccessTarget::Cluster) {
        return Vec::new();
    }
    let nodes = &write.after.nodes;
    let mut missing = Vec::new();
    if let Some(name) = request.spec.node.as_deref()
        && nodes.iter().all(|node| node.name != name)
    {
        missing.push(format!("'{name}'"));
    }
    for label in &request.spec.need {
        if nodes.iter().all(|node| !node.labels.contains(label)) {
            missing.push(format!("with the label '{label}'"));
        }
    }
    let warning = |wanted| {
        let cause = format!("there is no node {wanted}, so this cannot run yet");
        Warning::new(cause, "'blixard node list' lists the nodes")
    };
    missing.into_iter().map(warning).collect()
}

/// For a job, and for the command of a container's VM.
pub(super) fn password_in_command(write: &Write<'_>) -> Vec<Warning> {
    let is_exposed = match (write.command, write.configured_vm()) {
        (Command::JobNew { request, .. }, _) => has_password(request.spec.argv.iter()),
        (_, Some((old, vm))) => has_password_in_service(&vm.spec) && !old.is_some_and(has_password_in_service),
        _ => false,
    };
    if !is_exposed || !write.may_see(AccessTarget::Cluster) {
        return Vec::new();
    }
    let mut readers = write.after.users.iter().filter(|user| user.role != Role::Admin && user.name != write.user);
    if readers.all(|user| write.after.is_confined(&user.name)) {
        return Vec::new();
    }
    vec![Warning::new(
        "the command seems to hold a password, and other users can read it",
        "pass the value with secret=",
    )]
}

fn has_password_in_service(spec: &VmSpec) -> bool {
    has_password(spec.service.cmd.iter().chain(&spec.service.argv))
}

fn has_password<'a>(arguments: impl Iterator<Item = &'a String>) -> bool {
    let mut is_value = false;
    for word in arguments.flat_map(|argument| argument.split([' ', '='])) {
        let text = word.trim_matches(['"', '\'']);
        // A variable, a file or the next option is no password.
        if is_value && !text.is_empty() && !text.starts_with(['$', '/', '-']) {
            return true;
        }
        is_value = PASSWORD_OPTIONS.contains(&text);
    }
    false
}
