//! Finds the workspace of a request, and addresses commands to one.

use crate::engine::state::tofu::{TofuVerb, Workspace};
use crate::engine::state::{Command, WorkspaceId};
use crate::fs::core::table::RequestContext;
use crate::fs::core::tree::gone;
use crate::text::Refusal;
use std::sync::Arc;

pub(super) fn workspace<'r>(request: &RequestContext<'r>) -> Result<&'r Arc<Workspace>, Refusal> {
    request.state.workspaces.get(WorkspaceId(request.object)).ok_or_else(gone)
}

pub(super) fn command(workspace: &str, verb: TofuVerb) -> Command {
    Command::Tofu { name: workspace.to_owned(), verb }
}
