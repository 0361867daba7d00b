//! The argument of handlers that touch several entities, and their permission checks.

use super::context::Context;
use super::{ANONYMOUS_USER, AccessTarget, Operation, Principal, State};
use blixard_text::Refusal;
use blixard_text::attrs::shown;
use std::fmt::Display;

/// The application of one entry to a working copy of the state.
pub(super) struct Transaction<'t> {
    pub(super) state: &'t mut State,
    pub(super) cx: &'t mut Context,
    pub(super) by: &'t Principal,
    /// How many jobs were created or changed indirectly, through arrays and queues.
    pub(super) jobs_changed: usize,
}

impl<'t> Transaction<'t> {
    /// The user who submitted the entry.
    pub(super) fn user(&self) -> &'t str {
        match self.by {
            Principal::User(name) => name,
            Principal::Agent => ANONYMOUS_USER,
        }
    }

    pub(super) fn check_permission(
        &self,
        target: AccessTarget,
        operation: Operation,
        object: impl Display,
    ) -> Result<(), Refusal> {
        let user = self.user();
        if self.state.may(user, target, operation) {
            return Ok(());
        }
        if !self.state.users.confinement_allows(user, target) {
            return Err(Refusal::denied(format!("no permission for {object}: user '{}' is confined", shown(user))));
        }
        let owner = self.state.owner_of(target);
        let role = self.state.users.named(user).map_or("no role".to_owned(), |u| format!("the role {}", u.role));
        let owned = owner.map(|owner| format!(", which belongs to user '{owner}'")).unwrap_or_default();
        Err(Refusal::denied(format!("no permission for {object}{owned}: user '{}' has {role}", shown(user))))
    }

    pub(super) fn require_agent(&self) -> Result<(), Refusal> {
        match self.by {
            Principal::Agent => Ok(()),
            Principal::User(_) => Err(Refusal::denied("no permission: only a node's agent can submit this command")),
        }
    }
}
