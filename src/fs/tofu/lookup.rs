//! Finds the workspace of a request, and addresses commands to one.

use crate::core::table::RequestContext;
use blixard_engine_state::tofu::{TofuVerb, Workspace};
use blixard_engine_state::{Command, WorkspaceId};
use blixard_fs_tree::gone;
use blixard_text::Refusal;
use std::sync::Arc;

pub(super) fn workspace<'r>(request: &RequestContext<'r>) -> Result<&'r Arc<Workspace>, Refusal> {
    request.state.workspaces.get(WorkspaceId(request.object)).ok_or_else(gone)
}

pub(super) fn command(workspace: &str, verb: TofuVerb) -> Command {
    Command::Tofu { name: workspace.to_owned(), verb }
}
