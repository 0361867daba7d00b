//! The commands behind a spec file, and the sets of objects that such files have created.
//!
//! A declaration names its objects, because an earlier command of the same entry may have created them.

use crate::hook::HookChanges;
use crate::hook::apply::declare_hook;
use crate::network::apply::replace_pool_settings;
use crate::transaction::Transaction;
use crate::vm::change::redefine;
use crate::vm::create::create_vm;
use crate::{AccessTarget, EventKind, ObjectKind, Permission, Reply, State, Subject, VmId, VmSpec};
use blixard_ipam::PoolSettings;
use blixard_text::attrs::{quote, shown};
use blixard_text::{Refusal, name};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Declaration {
    /// Creates the VM, or replaces its spec.
    Vm { name: String, owner: Option<String>, spec: Box<VmSpec> },
    /// Creates the hook, or replaces its attributes.
    Hook { name: String, owner: Option<String>, changes: HookChanges },
    /// Replaces the settings of a pool.
    Pool { name: String, settings: PoolSettings },
    /// Confines a user to these VMs.
    Confinement { user: String, vms: Vec<String> },
    /// Puts an object into a set.
    Member { set: String, kind: ObjectKind, name: String },
    /// Quarantines a free address, so that only a VM that names it gets it.
    Address { pool: String, ip: IpAddr },
}

impl Declaration {
    /// Stands for the deleted VMs of a confined user. No VM has this number.
    pub const NO_VM: VmId = VmId(0);
}

impl State {
    /// The object of this name, for the kinds that a spec file can have.
    pub fn subject_named(&self, kind: ObjectKind, name: &str) -> Option<Subject> {
        match kind {
            ObjectKind::Vm => self.vms.named(name).map(|vm| Subject::Vm(vm.id)),
            ObjectKind::Hook => self.hooks.named(name).map(|hook| Subject::Hook(hook.id)),
            ObjectKind::Pool => self.ipam.pool(name).map(|_| Subject::Pool(name.into())),
            ObjectKind::User => self.users.named(name).map(|_| Subject::User(name.into())),
            ObjectKind::Queue => self.queues.id_of(name).map(|_| Subject::Queue(name.into())),
            ObjectKind::Volume => self.volumes.named(name).map(|_| Subject::Volume(name.into())),
            ObjectKind::Storage => self.storages.named(name).map(|_| Subject::Storage(name.into())),
            ObjectKind::Hostdev => self.hostdevs.named(name).map(|_| Subject::Hostdev(name.into())),
            ObjectKind::Plan => self.plans.named(name).ok().map(|_| Subject::Plan(name.into())),
            _ => None,
        }
    }

    /// The full name of the object's set.
    pub fn set_of(&self, object: &Subject) -> Option<&str> {
        self.sets.get(object).map(AsRef::as_ref)
    }

    /// Admins share their sets. Other users' sets have a prefix, so that equal names do not collide.
    pub fn full_set_name(&self, user: &str, set: &str) -> String {
        if self.may(user, AccessTarget::Cluster, Permission::Administer) {
            set.to_owned()
        } else {
            format!("{user}/{set}")
        }
    }
}

impl From<&Subject> for AccessTarget {
    fn from(subject: &Subject) -> AccessTarget {
        match *subject {
            Subject::Vm(id) => AccessTarget::Vm(id),
            Subject::Job(id) => AccessTarget::Job(id),
            Subject::Hook(id) => AccessTarget::Hook(id),
            _ => AccessTarget::Cluster,
        }
    }
}

pub(crate) fn declare(tx: &mut Transaction<'_>, declaration: &Declaration) -> Result<Reply, Refusal> {
    let administer = |what| tx.check_permission(AccessTarget::Cluster, Permission::Administer, what);
    tx.check_permission(AccessTarget::Cluster, Permission::Create, "apply")?;
    if let Declaration::Vm { owner: Some(owner), .. } | Declaration::Hook { owner: Some(owner), .. } = declaration
        && owner != tx.user()
    {
        name::check(owner).and_then(|()| administer("owner="))?;
    }
    match declaration {
        Declaration::Vm { name, owner, spec } => match tx.state.vms.named(name).cloned() {
            Some(vm) => redefine(tx, &vm, spec, owner.as_deref()),
            None => create_vm(tx, Some(name), spec, owner.as_deref().unwrap_or(tx.user())),
        },
        Declaration::Hook { name, owner, changes } => declare_hook(tx, name, owner.as_deref(), changes),
        Declaration::Pool { name, settings } => {
            administer("ipam").and_then(|()| replace_pool_settings(tx, name, settings))
        }
        Declaration::Confinement { user, vms } => administer("users").and_then(|()| confine(tx, user, vms)),
        Declaration::Member { set, kind, name } => join_set(tx, set, *kind, name),
        Declaration::Address { pool, ip } => {
            tx.check_may_enter(pool)?;
            tx.state.ipam.allocate(pool, Declaration::NO_VM.0, Some(*ip), tx.cx.now, tx.cx.seq)?;
            tx.state.ipam.release(pool, Declaration::NO_VM.0, tx.cx.now, tx.cx.seq);
            tx.cx.touch(ObjectKind::Pool);
            Ok(Reply::Done)
        }
    }
}

fn confine(tx: &mut Transaction<'_>, user: &str, names: &[String]) -> Result<Reply, Refusal> {
    let State { users, vms, .. } = &mut *tx.state;
    if names == [Declaration::NO_VM.to_string()] {
        let user = users.existing(user)?;
        return users.store_confined(tx.cx, &user.name, (user.role, user.uid), vec![Declaration::NO_VM], false);
    }
    let current = users.confined_vms(user).unwrap_or_default();
    // In another cluster a number is another VM, so it can only keep what the user has.
    let find = |name: &String| {
        let kept = name.parse().ok().map(VmId).filter(|id| current.contains(id));
        let missing = || Refusal::not_found(format!("vm '{}' was not found: within= takes names here", shown(name)));
        vms.named(name).map(|vm| vm.id).or(kept).ok_or_else(missing)
    };
    let within = names.iter().map(find).collect::<Result<Vec<_>, _>>()?;
    if within == current { Ok(Reply::Unchanged) } else { users.change(tx.cx, vms, user, None, None, Some(&within)) }
}

fn join_set(tx: &mut Transaction<'_>, set: &str, kind: ObjectKind, name: &str) -> Result<Reply, Refusal> {
    name::check(set)?;
    let set: Arc<str> = tx.state.full_set_name(tx.user(), set).into();
    let missing = || Refusal::not_found(format!("'{}' was not found", shown(name)));
    let object = tx.state.subject_named(kind, name).ok_or_else(missing)?;
    let volume = tx.state.volumes.named(name).filter(|_| kind == ObjectKind::Volume);
    let target = volume.map_or((&object).into(), |volume| AccessTarget::Volume(volume.id));
    tx.check_permission(target, Permission::Control, &object)?;
    // Its status names the set.
    if let Subject::Vm(id) = object {
        tx.touch_vm(id);
    }
    tx.state.sets.insert(object, set);
    Ok(Reply::Done)
}

/// Takes the objects that the entry has removed out of their sets, unless it has created them again.
pub(crate) fn leave_sets(tx: &mut Transaction<'_>) {
    if tx.state.sets.is_empty() {
        return;
    }
    for event in tx.cx.events().iter().filter(|event| event.kind == EventKind::Removed) {
        let exists = match (&event.subject, event.subject.kind()) {
            (Subject::Pool(name) | Subject::User(name) | Subject::Queue(name), Some(kind)) => {
                tx.state.subject_named(kind, name).is_some()
            }
            _ => false,
        };
        if !exists {
            tx.state.sets.remove(&event.subject);
        }
    }
}

/// The declaration in the audit trail.
impl fmt::Display for Declaration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let owned =
            |owner: &Option<String>| owner.as_ref().map(|name| format!(" owner={}", quote(name))).unwrap_or_default();
        match self {
            Declaration::Vm { name, owner, spec } => write!(f, "vm name={}{} {spec}", quote(name), owned(owner)),
            Declaration::Hook { name, owner, changes } => {
                // The secret need not exist yet, so this may be its value in place of its name.
                let changes = HookChanges { secret: None, ..changes.clone() };
                write!(f, "hook name={}{}{changes}", quote(name), owned(owner))
            }
            Declaration::Pool { name, settings } => write!(f, "pool name={}{settings}", quote(name)),
            Declaration::Confinement { user, vms } => {
                write!(f, "user name={} within={}", quote(user), quote(&vms.join(",")))
            }
            Declaration::Address { pool, ip } => write!(f, "pool name={} hold={ip}", quote(pool)),
            Declaration::Member { set, name, .. } => write!(f, "set name={} add={}", quote(set), quote(name)),
        }
    }
}
