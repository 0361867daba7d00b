//! The invariants of workspaces.

use super::Workspace;
use super::table::Workspaces;
use crate::State;
use crate::support::check::check_all;
use std::collections::BTreeSet;

pub(crate) fn check_workspaces(state: &State) -> Result<(), String> {
    let workspaces = &state.workspaces;
    let mut rebuilt = Workspaces::default();
    (rebuilt.last_id, rebuilt.last_blob) = (workspaces.last_id, workspaces.last_blob);
    for workspace in workspaces.iter() {
        check_workspace(state, workspace)?;
        rebuilt.insert(workspace.clone());
    }
    let (mut blobs, mut seen) = (workspaces.iter().flat_map(|workspace| workspace.blobs()), BTreeSet::new());
    let invariants = [
        (rebuilt == *workspaces, "the indexes and the usage match"),
        (blobs.all(|blob| blob <= workspaces.last_blob && seen.insert(blob)), "a blob has one use"),
    ];
    check_all(&invariants, || "the workspaces".to_owned())
}

fn check_workspace(state: &State, workspace: &Workspace) -> Result<(), String> {
    let (versions, is_user) = (&workspace.versions, |user: &str| state.users.named(user).is_some());
    let is_last = |number: u64| number == versions.last_number();
    let invariants = [
        (workspace.id.0 <= state.workspaces.last_id, "its id has been allocated"),
        (is_user(&workspace.owner) && workspace.spec.users.iter().all(|user| is_user(user)), "its users exist"),
        (versions.len() <= workspace.spec.keep_versions as usize, "its versions are bounded"),
        (versions.iter().all(|version| version.replaced.is_some() || is_last(version.number)), "only one is current"),
        (versions.iter().all(|version| state.secrets.keys.contains(&version.data_key.key_id)), "its keys are known"),
    ];
    check_all(&invariants, || format!("workspace {}", workspace.name))
}
