//! The argument of handlers that touch several entities, and their permission checks.

pub(crate) mod context;

use crate::rules::Rules;
use crate::transaction::context::Context;
use crate::{ANONYMOUS_USER, AccessTarget, Guest, Permission, Principal, State, VmId};
use blixard_text::attrs::shown;
use blixard_text::{Message, Refusal, message};
use blixard_util::clock::HybridTime;
use std::borrow::Cow;
use std::fmt::Display;

/// The application of one entry to a working copy of the state.
pub(crate) struct Transaction<'t> {
    pub(crate) state: &'t mut State,
    pub(crate) cx: &'t mut Context,
    pub(crate) by: &'t Principal,
    /// How many jobs were created or changed indirectly, through arrays and queues.
    pub(crate) jobs_changed: usize,
}

/// The position and time of an entry, for transitions that do not need the state.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moment {
    pub(crate) seq: u64,
    pub(crate) now: HybridTime,
    pub(crate) rules: Rules,
}

impl<'t> Transaction<'t> {
    pub(crate) fn moment(&self) -> Moment {
        Moment { seq: self.cx.seq, now: self.cx.now, rules: self.rules() }
    }

    /// Tries something on a copy of the state, because a refusal may leave a state half changed.
    pub(crate) fn rehearse<T>(&self, attempt: impl FnOnce(&mut Transaction<'_>) -> T) -> T {
        let mut state = self.state.clone();
        attempt(&mut Transaction { state: &mut state, cx: &mut self.cx.scratch(), by: self.by, jobs_changed: 0 })
    }

    pub(crate) fn rules(&self) -> Rules {
        self.state.rules()
    }

    /// The user who submitted the entry.
    pub(crate) fn user(&self) -> &'t str {
        match self.by {
            Principal::User(name) => name,
            Principal::Agent => ANONYMOUS_USER,
        }
    }

    /// The guest that submitted the entry.
    pub(crate) fn guest(&self) -> Option<Guest> {
        Guest::named(self.user())
    }

    /// The user who will own what the entry creates.
    pub(crate) fn account(&self) -> Cow<'t, str> {
        if self.guest().is_some() { self.state.account_of(self.user()).to_owned().into() } else { self.user().into() }
    }

    pub(crate) fn is_by_admin(&self) -> bool {
        self.state.may(self.user(), AccessTarget::Cluster, Permission::Administer)
    }

    pub(crate) fn check_permission(
        &self,
        target: AccessTarget,
        permission: Permission,
        object: impl Display,
    ) -> Result<(), Refusal> {
        if self.state.may(self.user(), target, permission) {
            return Ok(());
        }
        self.deny(target, object.to_string().into())
    }

    /// Like [`Transaction::check_permission`], with the VM as data in the refusal.
    pub(crate) fn check_vm_permission(&self, vm: VmId, permission: Permission) -> Result<(), Refusal> {
        if self.state.may(self.user(), AccessTarget::Vm(vm), permission) {
            return Ok(());
        }
        self.deny(AccessTarget::Vm(vm), message!("vm ", vm))
    }

    /// Fails with the reason why the user lacks a right.
    fn deny(&self, target: AccessTarget, object: Message) -> Result<(), Refusal> {
        let denied = |reason: String| Err(Refusal::denied(message!("no permission for ", object, reason)));
        let user = self.user();
        if let Some(account) = self.state.users.named(self.state.account_of(user)) {
            account.check_enabled()?;
        }
        if !self.state.is_visible_to(user, target) {
            return denied(format!(": user '{}' is confined", shown(user)));
        }
        if self.state.is_shared_with(user, target) {
            return denied(": it is shared with you, but only its owner may do this".to_owned());
        }
        let owner = self.state.owner_of(target);
        let role = self.state.users.named(user).map_or("no role".to_owned(), |u| format!("the role {}", u.role));
        let owned = owner.map(|owner| format!(", which belongs to user '{owner}'")).unwrap_or_default();
        denied(format!("{owned}: user '{}' has {role}", shown(user)))
    }

    /// Replaces a refusal that names other objects, if they are hidden from the user.
    pub(crate) fn for_confined(&self, checked: Result<(), Refusal>, message: &str) -> Result<(), Refusal> {
        let is_confined = self.state.is_confined(self.user());
        checked.map_err(|refusal| if is_confined { Refusal::new(refusal.code, message) } else { refusal })
    }

    pub(crate) fn check_image_ready(&self, name: &str) -> Result<(), Refusal> {
        let checked = self.state.images.check_ready(name);
        if self.state.images.named(name).is_some() {
            return checked;
        }
        self.for_confined(checked, &format!("image '{}' was not found", shown(name)))
    }

    pub(crate) fn require_agent(&self) -> Result<(), Refusal> {
        match self.by {
            Principal::Agent => Ok(()),
            Principal::User(_) => Err(Refusal::denied("no permission: only a node's agent can submit this command")),
        }
    }
}
