//! The exec sessions of one node, by VM and number.

use super::session::HostExecSession;
use crate::core::qid::MEMBER_MAX;
use crate::core::server::Extension;
use blixard_engine_state::VmId;
use blixard_text::Refusal;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use tokio::runtime::Handle as Runtime;

/// Sessions per VM: half of the commands that the guest agent accepts.
const SESSIONS_PER_VM_MAX: usize = 32;
/// `dial` stops earlier, so that idle connections cannot lock the owner out of a shell.
const DIAL_SESSIONS_MAX: usize = 28;

type Key = (VmId, u64);

pub(crate) struct ExecSessions {
    table: Arc<Mutex<Table>>,
    /// For work that a close causes: FUSE closes files on threads outside the runtime.
    pub(super) runtime: Option<Runtime>,
}

struct Table {
    last_number: u64,
    /// None while the session is being started.
    sessions: BTreeMap<Key, Option<Arc<HostExecSession>>>,
}

/// A reserved number. Dropping it removes the session from the registry.
pub(super) struct Slot {
    table: Arc<Mutex<Table>>,
    key: Key,
}

fn keys_of(vm: VmId) -> RangeInclusive<Key> {
    (vm, 0)..=(vm, u64::MAX)
}

/// The refusal for a VM that has reached its limit.
fn too_many(vm: VmId) -> Refusal {
    Refusal::no_space(format!(
        "no capacity: VM {vm} has reached the limit of {SESSIONS_PER_VM_MAX} exec sessions ({DIAL_SESSIONS_MAX} for \
         dial); wait for one to end"
    ))
}

impl ExecSessions {
    /// Numbers count up from a random start, so that a number from before a restart of the daemon, or from another
    /// node, is unlikely to name a new session.
    pub(crate) fn new() -> ExecSessions {
        let mut random = [0; 8];
        // Without randomness, numbers start at 1.
        let _ = rustix::rand::getrandom(&mut random, rustix::rand::GetRandomFlags::empty());
        let table = Table { last_number: u64::from_ne_bytes(random) % MEMBER_MAX, sessions: BTreeMap::new() };
        ExecSessions { table: Arc::new(Mutex::new(table)), runtime: Runtime::try_current().ok() }
    }

    /// Reserves a number. At the limit, a session that only lingers after its status was read makes room.
    pub(super) fn reserve(&self, vm: VmId, is_dial: bool) -> Result<Slot, Refusal> {
        let mut table = self.table.lock();
        if table.sessions.range(keys_of(vm)).count() >= if is_dial { DIAL_SESSIONS_MAX } else { SESSIONS_PER_VM_MAX } {
            let mut started = table.sessions.range(keys_of(vm)).filter_map(|(key, entry)| Some((*key, entry.clone()?)));
            let (key, spent) = started.find(|(_, session)| session.is_spent()).ok_or_else(|| too_many(vm))?;
            spent.close();
            table.sessions.remove(&key);
        }
        loop {
            table.last_number = table.last_number % MEMBER_MAX + 1;
            let key = (vm, table.last_number);
            if let std::collections::btree_map::Entry::Vacant(entry) = table.sessions.entry(key) {
                entry.insert(None);
                return Ok(Slot { table: self.table.clone(), key });
            }
        }
    }

    /// A session, if it belongs to this user.
    pub(super) fn get(&self, vm: VmId, number: u64, user: &str) -> Option<Arc<HostExecSession>> {
        self.table.lock().sessions.get(&(vm, number))?.clone().filter(|session| session.is_visible_to(user))
    }

    /// The numbers of a user's sessions in a VM, in ascending order.
    pub(super) fn numbers(&self, vm: VmId, user: &str) -> Vec<u64> {
        let table = self.table.lock();
        let is_own =
            |entry: &Option<Arc<HostExecSession>>| entry.as_ref().is_some_and(|session| session.is_visible_to(user));
        table.sessions.range(keys_of(vm)).filter(|(_, entry)| is_own(entry)).map(|((_, number), _)| *number).collect()
    }
}

impl Extension for ExecSessions {}

impl Slot {
    pub(super) fn number(&self) -> u64 {
        self.key.1
    }

    /// Makes the started session visible.
    pub(super) fn publish(self, session: Arc<HostExecSession>) -> Slot {
        self.table.lock().sessions.insert(self.key, Some(session));
        self
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.table.lock().sessions.remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_text::Code;

    #[test]
    fn connections_leave_room_for_commands() {
        let sessions = ExecSessions::new();
        let connections = Vec::from_iter(std::iter::from_fn(|| sessions.reserve(VmId(1), true).ok()));
        assert!(connections.len() == DIAL_SESSIONS_MAX && sessions.reserve(VmId(1), false).is_ok());
    }

    #[test]
    fn the_limit_is_per_vm_and_numbers_wrap_around_those_in_use() {
        let sessions = ExecSessions::new();
        sessions.table.lock().last_number = MEMBER_MAX - 1;
        let mut slots: Vec<Slot> =
            (0..SESSIONS_PER_VM_MAX).map(|_| sessions.reserve(VmId(1), false).unwrap()).collect();
        assert_eq!((slots[0].number(), slots[1].number()), (MEMBER_MAX, 1));
        assert_eq!(sessions.reserve(VmId(1), false).err().map(|refusal| refusal.code), Some(Code::NoSpace));
        assert!(sessions.reserve(VmId(2), false).is_ok());
        let freed = slots.pop().unwrap().number();
        sessions.table.lock().last_number = 0;
        assert_eq!(sessions.reserve(VmId(1), false).unwrap().number(), freed);
    }
}
