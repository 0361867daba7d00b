//! The workspaces of the cluster, and who may use them.

use super::limits::Usage;
use super::{Upload, Version, Workspace};
use crate::{AccessTarget, Permission, Role, State, WorkspaceId};
use blixard_text::attrs::shown;
use blixard_text::{Message, Refusal, message};
use blixard_util::clock::HybridTime;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use std::ops::Bound;
use std::sync::Arc;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workspaces {
    all: OrdMap<WorkspaceId, Arc<Workspace>>,
    names: OrdMap<Arc<str>, WorkspaceId>,
    /// When each workspace next has something to expire.
    due: OrdSet<(u64, WorkspaceId)>,
    usage_by_owner: OrdMap<Arc<str>, Usage>,
    usage: Usage,
    pub(super) last_id: u64,
    pub(super) last_blob: u64,
}

/// The kinds of access to a workspace. Confined users have none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkspaceAccess {
    /// Read its states and its lock: the owner, the named users and admins.
    Read,
    /// Lock it and change its state: the same users, except viewers.
    Write,
    /// Change its attributes or remove it: the owner, unless a viewer, and admins.
    Manage,
}

impl Workspaces {
    pub fn get(&self, id: WorkspaceId) -> Option<&Arc<Workspace>> {
        self.all.get(&id)
    }

    pub fn named(&self, name: &str) -> Option<&Arc<Workspace>> {
        self.all.get(self.names.get(name)?)
    }

    /// All workspaces, in name order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Workspace>> {
        self.names.values().filter_map(|id| self.all.get(id))
    }

    /// The workspaces with an id greater than `after`, in id order.
    pub fn after(&self, after: WorkspaceId) -> impl Iterator<Item = &Arc<Workspace>> {
        self.all.range((Bound::Excluded(after), Bound::Unbounded)).map(|(_, workspace)| workspace)
    }

    /// All versions of all workspaces. A new one always has the current cluster key, so only a change of that key
    /// leaves versions to rewrap.
    pub fn versions(&self) -> impl Iterator<Item = (&Arc<Workspace>, &Arc<Version>)> {
        self.iter().flat_map(|workspace| workspace.versions.iter().map(move |version| (workspace, version)))
    }

    /// A workspace that has something to expire.
    pub(super) fn first_due(&self, now: HybridTime) -> Option<&Arc<Workspace>> {
        self.due.get_min().filter(|(due_ms, _)| *due_ms <= now.millis()).and_then(|(_, id)| self.all.get(id))
    }

    pub(super) fn new_blob(&mut self) -> u64 {
        self.last_blob += 1;
        self.last_blob
    }

    /// Checks that the limits allow this workspace, in the place of the one with its id.
    pub(super) fn check_capacity(&self, workspace: &Workspace) -> Result<(), Refusal> {
        let before = self.get(workspace.id).map(|old| Usage::of(old)).unwrap_or_default();
        let owned = self.usage_by_owner.get(&workspace.owner).copied().unwrap_or_default();
        Usage::of(workspace).minus(before).check_growth(owned, self.usage)
    }

    /// Adds a workspace, or replaces the one with its id.
    pub(super) fn insert(&mut self, workspace: Arc<Workspace>) {
        match self.all.insert(workspace.id, workspace.clone()) {
            Some(old) => self.unindex(&old),
            None => self.names.extend([(workspace.name.clone(), workspace.id)]),
        }
        self.due.extend(workspace.due_ms().map(|due_ms| (due_ms, workspace.id)));
        self.change_usage(&workspace, Usage::plus);
    }

    pub(super) fn remove(&mut self, id: WorkspaceId) {
        if let Some(old) = self.all.remove(&id) {
            self.names.remove(&old.name);
            self.unindex(&old);
        }
    }

    fn unindex(&mut self, workspace: &Workspace) {
        if let Some(due_ms) = workspace.due_ms() {
            self.due.remove(&(due_ms, workspace.id));
        }
        self.change_usage(workspace, Usage::minus);
    }

    fn change_usage(&mut self, workspace: &Workspace, change: fn(Usage, Usage) -> Usage) {
        let usage = Usage::of(workspace);
        self.usage = change(self.usage, usage);
        let owned = change(self.usage_by_owner.remove(&workspace.owner).unwrap_or_default(), usage);
        if owned != Usage::default() {
            self.usage_by_owner.insert(workspace.owner.clone(), owned);
        }
    }

    /// Ends the locks and uploads, whose clients belong to the old cluster. The uploads expire in the first entry,
    /// because only an entry can drop their parts from the archive.
    pub(crate) fn restore(&mut self, seq: u64, now: HybridTime) {
        for old in self.all.clone().values() {
            let expired = old.uploads.iter().map(|(number, upload)| (*number, Upload { expires_ms: 0, ..*upload }));
            let mut workspace =
                Workspace { uploads: expired.collect(), changed: now, changed_seq: seq, ..Workspace::clone(old) };
            workspace.lock.end(false);
            workspace.accepted.clear();
            self.insert(Arc::new(workspace));
        }
    }
}

impl State {
    pub fn may_use_workspace(&self, user: &str, workspace: &Workspace, access: WorkspaceAccess) -> bool {
        let target = AccessTarget::Workspace(workspace.id);
        let least_role = match access {
            WorkspaceAccess::Read => Role::Viewer,
            WorkspaceAccess::Write => Role::Operator,
            WorkspaceAccess::Manage => return self.may(user, target, Permission::Control),
        };
        let is_member = *workspace.owner == *user || workspace.spec.names_user(user);
        self.users.confinement_allows(user, target)
            && self
                .users
                .named(user)
                .is_some_and(|user| user.role == Role::Admin || is_member && user.role >= least_role)
    }

    /// The workspace with this name (ENOENT), if the user has this access to it (EACCES).
    pub fn workspace_for(&self, user: &str, name: &str, access: WorkspaceAccess) -> Result<&Arc<Workspace>, Refusal> {
        let Some(workspace) = self.workspaces.named(name) else {
            let name = shown(name);
            return Err(Refusal::not_found(message!(
                "workspace '{name}' was not found: see ",
                Message::read("tofu/list"),
                ", or create it with ",
                Message::write("tofu/new", format!("name={name}"))
            )));
        };
        if self.may_use_workspace(user, workspace, access) {
            return Ok(workspace);
        }
        let others = match access {
            WorkspaceAccess::Read => "the users in its users=, and admins may read it",
            WorkspaceAccess::Write => "the users in its users=, and admins may change it, and viewers never",
            WorkspaceAccess::Manage => "and admins may configure or remove it",
        };
        Err(Refusal::denied(format!(
            "no permission for workspace '{name}' as user '{}': only its owner, user '{}', {others}",
            shown(user),
            workspace.owner
        )))
    }
}
