//! What a new job does not do as its user expects.

use crate::warning::Warning;
use crate::write::Write;
use blixard_engine_state::{AccessTarget, Command, InputMode, JobId, JobState, Role, VmSpec};
use blixard_text::attrs::shown;
use std::path::Path;

/// The directory whose files a job's `get` has.
const WORK_DIR: &str = "/work";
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

/// The key covers neither the job's input nor its fate.
pub(super) fn repeated_key(write: &Write<'_>) -> Vec<Warning> {
    let Command::JobNew { request, key: Some(key) } = write.command else { return Vec::new() };
    let Some(id) = write.created.map(JobId) else { return Vec::new() };
    if !write.before.jobs.ever_existed(id) {
        return Vec::new();
    }
    let fate = match write.before.jobs.state_of(id) {
        Some(state) if !state.is_final() => return Vec::new(),
        Some(JobState::Cancelled) if request.spec.schedule.is_some() => "a schedule that was cancelled".to_owned(),
        Some(state) => format!("which has ended as {state}"),
        None => "which has been deleted".to_owned(),
    };
    vec![Warning::new(
        format!("id={key} returns job {id}, {fate}, so nothing runs and any new input is ignored"),
        "give another id= for a new job",
    )]
}

pub(super) fn own_working_directory(write: &Write<'_>) -> Vec<Warning> {
    let Command::JobNew { .. } = write.command else { return Vec::new() };
    // A route may have chosen the image.
    let Some(job) = write.created.and_then(|id| write.after.jobs.get(JobId(id))) else { return Vec::new() };
    let Some(image) = job.spec.image.as_deref() else { return Vec::new() };
    let Some(info) = write.after.container_info(image) else { return Vec::new() };
    let starts_in_images = job.spec.extras.process.dir.is_empty() && job.spec.input != InputMode::Files;
    if !starts_in_images || info.dir.is_empty() || Path::new(&info.dir).starts_with(WORK_DIR) {
        return Vec::new();
    }
    vec![Warning::new(
        format!(
            "the job starts in {}, the WORKDIR of {image}, and only its files in {WORK_DIR} are kept",
            shown(&info.dir)
        ),
        format!("give workdir={WORK_DIR} if it writes its result to the current directory"),
    )]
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
