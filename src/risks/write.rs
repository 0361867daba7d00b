//! One command of a write, as the rules for losses see it.

use blixard_engine_state::{AccessTarget, Command, Declaration, Role, State, Vm, VmId, VmSpec, VmVerb};

/// An accepted command. The states are those around the whole write, which may have further commands.
#[derive(Clone, Copy)]
pub struct Write<'a> {
    pub before: &'a State,
    pub after: &'a State,
    /// The writer. A rule must not name an object that is hidden from them: see [`Write::may_see`].
    pub user: &'a str,
    pub command: &'a Command,
    /// The id of the object that the command has created.
    pub created: Option<u64>,
    /// The command stands for a line of a spec file, and the user has typed no verb.
    pub is_from_spec_file: bool,
}

impl<'a> Write<'a> {
    pub(crate) fn may_see(&self, target: AccessTarget) -> bool {
        self.before.is_visible_to(self.user, target)
    }

    /// The verb that the user has given to a VM, and that VM as it was.
    pub(crate) fn vm_verb(&self) -> Option<(&'a Vm, &'a VmVerb)> {
        let Command::Vm { vm, verb, .. } = self.command else { return None };
        if self.is_from_spec_file {
            return None;
        }
        Some((self.before.vms.get(*vm)?, verb))
    }

    /// Like [`Write::vm_verb`], with the VM as the verb has left it. None while the verb waits for the VM to wake.
    pub(crate) fn applied_vm_verb(&self) -> Option<(&'a Vm, &'a VmVerb)> {
        let (old, verb) = self.vm_verb()?;
        if self.after.calls.has_deferred_verb(old.id) {
            return None;
        }
        Some((self.after.vms.get(old.id)?, verb))
    }

    /// The VM that `new`, or a line of a spec file, has created.
    pub(crate) fn new_vm(&self) -> Option<&'a Vm> {
        match self.command {
            Command::VmNew { .. } => Some(self.after.vms.get(VmId(self.created?))?),
            Command::Declare(Declaration::Vm { name, .. }) if self.before.vms.named(name).is_none() => {
                Some(self.after.vms.named(name)?)
            }
            _ => None,
        }
    }

    /// The VM that the command has created or changed, and its earlier spec if it had one.
    pub(crate) fn configured_vm(&self) -> Option<(Option<&'a VmSpec>, &'a Vm)> {
        if let Some((old, new)) = self.changed_vm() {
            return Some((Some(&old.spec), new));
        }
        Some((None, self.new_vm()?))
    }

    /// The source of a clone or a fork, and the copy.
    pub(crate) fn copied_vm(&self) -> Option<(&'a Vm, &'a Vm)> {
        let (source, VmVerb::Clone { .. } | VmVerb::CloneCurrent { .. } | VmVerb::Fork { .. }) = self.vm_verb()? else {
            return None;
        };
        Some((source, self.after.vms.get(VmId(self.created?))?))
    }

    /// The name of the user whose role, confinement or existence the command may have changed.
    pub(crate) fn changed_user(&self) -> Option<&'a str> {
        match self.command {
            Command::UserSet { name, .. }
            | Command::UserSetWithin { name, .. }
            | Command::UserChange { name, .. }
            | Command::UserDelete { name }
            | Command::User { name, .. }
            | Command::Declare(Declaration::Confinement { user: name, .. }) => Some(name),
            _ => None,
        }
    }

    /// Whether an operator exists, apart from this user, who sees the whole cluster. Admins can read everything anyway.
    pub(crate) fn has_operator_besides(&self, user: &str) -> bool {
        let mut operators = self.after.users.iter().filter(|other| other.role == Role::Operator);
        operators.any(|other| other.name != user && !self.after.is_confined(&other.name))
    }

    /// A VM before and after `set`, or a line of a spec file, has changed its attributes.
    pub(crate) fn changed_vm(&self) -> Option<(&'a Vm, &'a Vm)> {
        let old = match self.command {
            Command::Vm { vm, verb: VmVerb::Set { .. }, .. } => self.before.vms.get(*vm)?,
            Command::Declare(Declaration::Vm { name, .. }) => self.before.vms.named(name)?,
            _ => return None,
        };
        Some((old, self.after.vms.get(old.id)?))
    }
}
