//! The exec sessions of one node, by VM and number.

use super::session::HostExecSession;
use crate::core::qid::MEMBER_MAX;
use crate::core::server::{Extension, Server};
use blixard_engine_state::VmId;
use blixard_text::{Refusal, message};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle as Runtime;

/// Each class has its own limit per VM, so that idle connections cannot lock the owner out of a shell.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    Command,
    Connection,
}

impl Class {
    fn limit(self) -> usize {
        match self {
            Class::Command => 32,
            Class::Connection => blixard_guest::CONNECTIONS_MAX,
        }
    }

    fn too_many(self, vm: VmId) -> Refusal {
        let rest = match self {
            Class::Command => "exec sessions; wait for one to end",
            Class::Connection => "connections; close one",
        };
        Refusal::no_space(message!(
            "no capacity: VM ",
            vm,
            format!(" has reached the limit of {} {rest}", self.limit())
        ))
    }
}

/// A half-closed connection that has had output within this time is still in use.
const SILENCE_MIN: Duration = Duration::from_secs(5);

type Key = (VmId, u64);

pub(crate) struct ExecSessions {
    table: Arc<Mutex<Table>>,
    /// For work that a close causes: FUSE closes files on threads outside the runtime.
    pub(super) runtime: Option<Runtime>,
}

struct Table {
    last_number: u64,
    sessions: BTreeMap<Key, Entry>,
}

struct Entry {
    class: Class,
    /// None while it is being started.
    session: Option<Arc<HostExecSession>>,
}

impl Table {
    /// At the limit, closes a session that only lingers, or else the connection whose client has most likely left.
    fn make_room(&mut self, vm: VmId, class: Class) -> Result<(), Refusal> {
        let entries = self.sessions.range(keys_of(vm)).filter(|(_, entry)| entry.class == class);
        if entries.clone().count() < class.limit() {
            return Ok(());
        }
        let started = entries.filter_map(|(key, entry)| Some((*key, entry.session.as_ref()?)));
        let mut unused = started.clone().find(|(_, session)| session.is_spent());
        if unused.is_none() && class != Class::Command {
            // TCP does not tell a client that has closed its socket from one that waits for an answer.
            let half_closed = started
                .filter(|(_, session)| session.has_input_ended() && session.last_activity().elapsed() >= SILENCE_MIN);
            unused = half_closed.min_by_key(|(_, session)| session.last_activity());
        }
        let (key, session) = unused.ok_or_else(|| class.too_many(vm))?;
        session.close();
        self.sessions.remove(&key);
        Ok(())
    }
}

/// A reserved number. Dropping it removes the session from the registry.
pub(super) struct Slot {
    table: Arc<Mutex<Table>>,
    key: Key,
}

fn keys_of(vm: VmId) -> RangeInclusive<Key> {
    (vm, 0)..=(vm, u64::MAX)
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

    /// Reserves a number.
    pub(super) fn reserve(&self, vm: VmId, class: Class) -> Result<Slot, Refusal> {
        let mut table = self.table.lock();
        table.make_room(vm, class)?;
        loop {
            table.last_number = table.last_number % MEMBER_MAX + 1;
            let key = (vm, table.last_number);
            if let std::collections::btree_map::Entry::Vacant(entry) = table.sessions.entry(key) {
                entry.insert(Entry { class, session: None });
                return Ok(Slot { table: self.table.clone(), key });
            }
        }
    }

    /// A session, if it belongs to this user.
    pub(super) fn get(&self, vm: VmId, number: u64, user: &str) -> Option<Arc<HostExecSession>> {
        self.table.lock().sessions.get(&(vm, number))?.session.clone().filter(|session| session.is_visible_to(user))
    }

    /// The numbers of a user's sessions in a VM, in ascending order.
    pub(super) fn numbers(&self, vm: VmId, user: &str) -> Vec<u64> {
        let table = self.table.lock();
        let is_own = |entry: &Entry| entry.session.as_ref().is_some_and(|session| session.is_visible_to(user));
        table.sessions.range(keys_of(vm)).filter(|(_, entry)| is_own(entry)).map(|((_, number), _)| *number).collect()
    }
}

impl Extension for ExecSessions {}

/// True if a guest of this node has a share, which works only while the node serves its clients.
pub fn has_shares(server: &Server) -> bool {
    let Ok(sessions) = server.extension::<ExecSessions>() else { return false };
    let table = sessions.table.lock();
    table.sessions.values().filter_map(|entry| entry.session.as_ref()).any(|session| session.is_share)
}

impl Slot {
    pub(super) fn number(&self) -> u64 {
        self.key.1
    }

    /// Makes the started session visible.
    pub(super) fn publish(self, session: Arc<HostExecSession>) -> Slot {
        self.table.lock().sessions.entry(self.key).and_modify(|entry| entry.session = Some(session));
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
        let connections = Vec::from_iter(std::iter::from_fn(|| sessions.reserve(VmId(1), Class::Connection).ok()));
        assert!(connections.len() == 256 && sessions.reserve(VmId(1), Class::Command).is_ok());
    }

    #[test]
    fn the_limit_is_per_vm_and_numbers_wrap_around_those_in_use() {
        let sessions = ExecSessions::new();
        sessions.table.lock().last_number = MEMBER_MAX - 1;
        let mut slots: Vec<Slot> =
            (0..Class::Command.limit()).map(|_| sessions.reserve(VmId(1), Class::Command).unwrap()).collect();
        assert_eq!((slots[0].number(), slots[1].number()), (MEMBER_MAX, 1));
        assert_eq!(sessions.reserve(VmId(1), Class::Command).err().map(|refusal| refusal.code), Some(Code::NoSpace));
        assert!(sessions.reserve(VmId(2), Class::Command).is_ok());
        let freed = slots.pop().unwrap().number();
        sessions.table.lock().last_number = 0;
        assert_eq!(sessions.reserve(VmId(1), Class::Command).unwrap().number(), freed);
    }
}
