//! Read access under the cluster setting `private`.
//!
//! Every file states its [`Readers`]: the [`Clearance`] needed to open it, and the one needed to see all of it. Between
//! the two a caller gets a redacted text. With `private=no` every caller has the highest clearance, and only the rights
//! of [`FileDef::read_right`](crate::core::table::FileDef::read_right) apply.

use blixard_engine_state::Guest;
use blixard_engine_state::{ANONYMOUS_USER, AccessTarget, Role, State, Vm, VmId};
use blixard_fs_tree::{AUTH_BY_NODE, Caller};

/// The keys and columns that anonymous callers see. All others are hidden from them, including any added later.
const PUBLIC_KEYS: [&str; 3] = ["id", "name", "state"];

/// How much of an object a caller may see. Each level includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Clearance {
    /// That it exists, and its state.
    Anonymous,
    /// Its attributes, placement and history. Every user with an account has this.
    User,
    /// The data that goes into it and comes out of it. This is for its owner, and for the users of a VM.
    Owner,
    /// The same, for all objects.
    Admin,
}

/// Who may read a file while the cluster is private.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Readers {
    /// The clearance needed to open the file.
    pub(crate) least: Clearance,
    /// The clearance from which nothing is redacted.
    pub(crate) whole: Clearance,
    pub(crate) guests: Guests,
}

/// The guests whose tree has a file, whether or not the cluster is private.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Guests {
    None,
    /// Only those that the file's object descends from. In a guest's own directory, the file would make every user of
    /// the guest its root.
    Ancestors,
    /// All that see the file's directory.
    All,
}

impl Readers {
    pub(crate) const ANYONE: Readers = Readers::only(Clearance::Anonymous);
    pub(crate) const USERS: Readers = Readers::only(Clearance::User);
    pub(crate) const OWNER: Readers = Readers::only(Clearance::Owner);
    pub(crate) const ADMINS: Readers = Readers::only(Clearance::Admin);

    const fn only(clearance: Clearance) -> Readers {
        Readers { least: clearance, whole: clearance, guests: Guests::None }
    }

    pub(crate) const fn and_guests(self) -> Readers {
        Readers { guests: Guests::All, ..self }
    }

    pub(crate) const fn and_ancestors(self) -> Readers {
        Readers { guests: Guests::Ancestors, ..self }
    }

    /// The same readers, of whom only `others` see everything. The core redacts `key value` texts and listings for
    /// anonymous callers; any other redaction is up to the file.
    pub(crate) const fn whole_for(self, others: Readers) -> Readers {
        Readers { whole: others.least, ..self }
    }

    /// The variant of the file that this clearance gets. Callers with the same view may share a rendered text.
    pub(crate) fn view(self, clearance: Clearance) -> Clearance {
        clearance.min(self.whole)
    }
}

/// A caller, with the role that counts for reads.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reader<'a> {
    user: &'a str,
    role: Option<Role>,
}

impl<'a> Reader<'a> {
    pub(crate) fn of(state: &State, caller: &'a Caller) -> Reader<'a> {
        // A node that forwards a read has checked its own caller, and checks again at each read.
        let sees_all = !state.settings().private || is_node(caller);
        let mut role = state.users.named(state.account_of(&caller.user)).map(|user| user.role);
        if sees_all {
            role = Some(Role::Admin);
        } else if Guest::named(&caller.user).is_some() {
            role = role.min(Some(Role::Operator));
        }
        Reader { user: &caller.user, role }
    }

    /// The clearance for an object of this owner, or with `None` for one that belongs to the cluster.
    pub(crate) fn clearance(self, owner: Option<&str>) -> Clearance {
        match self.role {
            None => Clearance::Anonymous,
            Some(Role::Admin) => Clearance::Admin,
            Some(Role::Operator) if owner == Some(self.user) => Clearance::Owner,
            // All that is visible to a guest belongs to its owner.
            Some(Role::Operator) if owner.is_some() && Guest::named(self.user).is_some() => Clearance::Owner,
            Some(Role::Operator | Role::Viewer) => Clearance::User,
        }
    }

    /// Like [`Reader::clearance`], and also counts a VM's `users=`.
    pub(crate) fn clearance_for(self, state: &State, target: AccessTarget) -> Clearance {
        match self.clearance(state.owner_of(target)) {
            Clearance::User if state.is_shared_with(self.user, target) => Clearance::Owner,
            clearance => clearance,
        }
    }

    /// Whether the reader's confinement, if any, includes the VM.
    pub(crate) fn sees(self, state: &State, vm: VmId) -> bool {
        state.is_visible_to(self.user, AccessTarget::Vm(vm))
    }

    pub(crate) fn sees_data_in(self, vm: &Vm) -> bool {
        self.sees_data_of(&vm.owner) || !self.is_anonymous() && vm.spec.users.iter().any(|user| user == self.user)
    }

    pub(crate) fn is_anonymous(self) -> bool {
        self.role.is_none()
    }

    /// Whether the reader may see the private data of an object of this owner.
    pub(crate) fn sees_data_of(self, owner: &str) -> bool {
        self.clearance(Some(owner)) >= Clearance::Owner
    }
}

/// Whether the caller is another node acting on its own behalf.
pub(crate) fn is_node(caller: &Caller) -> bool {
    caller.authenticated_by == AUTH_BY_NODE && caller.user == ANONYMOUS_USER
}

/// Whether anonymous callers see the value of this key or column.
pub(crate) fn is_public(key: &str) -> bool {
    PUBLIC_KEYS.contains(&key)
}

/// The lines of a `key value` text that anonymous callers see.
pub(crate) fn public_lines(text: &str) -> String {
    text.split_inclusive('\n').filter(|line| line.split_once(' ').is_some_and(|(key, _)| is_public(key))).collect()
}
