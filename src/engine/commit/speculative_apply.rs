//! What is being written is applied before it is committed, while the disks are at work, and shown when it is.
//!
//! To apply is pure: the same records after the same state always do the same. So nothing is ever taken back. If other records are committed, which
//! happens when another node has begun to lead, what was made of these is dropped.

use super::pending::Applied;
use crate::engine::log::{Chain, Record};
use crate::engine::state::{Claim, Command, Event, NodeId};
use crate::engine::storage::audit::{Lines, Recorder};
use crate::engine::storage::replica::{Replica, Step, Unreadable};
use crate::util::mutants::{Mutant, planted};
use std::collections::VecDeque;

/// So many appends may be made ahead. A node has one on its way at a time, and there are seldom more nodes that write at once.
const MADE_MAX: usize = 8;

/// Whose entries are answered here, and what is read.
#[derive(Debug, Clone)]
pub(crate) struct Maker {
    pub(crate) node: NodeId,
    pub(crate) boot: u64,
    /// The newest format of entries that is read.
    pub(crate) entry_format: u8,
    pub(crate) audit: Recorder,
}

/// What is known of one record after it.
#[derive(Debug)]
pub(crate) struct Place {
    pub(crate) seq: u64,
    pub(crate) chain: Chain,
    pub(crate) digest: Chain,
    /// What its submitter says in it of its own copy.
    pub(crate) claims: Vec<(NodeId, Claim)>,
}

/// What consecutive records do, ready to be shown.
#[derive(Debug)]
pub(crate) struct Made {
    /// The copy after them.
    pub(crate) replica: Replica,
    pub(crate) places: Vec<Place>,
    pub(crate) events: Vec<Event>,
    /// For those who wait here.
    pub(crate) answers: Vec<(u64, Applied)>,
    pub(crate) lines: Option<Lines>,
}

impl Maker {
    /// Applies records to a copy of the state.
    pub(crate) fn make(&self, replica: &Replica, records: &[Record]) -> Result<Made, Unreadable> {
        let mut replica = replica.clone();
        let steps = replica.take(records, self.entry_format)?;
        let lines = self.audit.lines(&steps);
        let mut made =
            Made { replica, places: Vec::with_capacity(steps.len()), events: Vec::new(), answers: Vec::new(), lines };
        for mut step in steps {
            made.events.append(&mut step.events);
            made.places.push(Place::of(&step));
            let id = step.entry.id;
            if id.node == self.node && id.boot == self.boot && !step.repeated {
                made.answers.push((id.n, (step.seq, step.outcome)));
            }
        }
        Ok(made)
    }
}

impl Place {
    pub(crate) fn of(step: &Step) -> Place {
        let node = step.entry.id.node;
        let of_renewal = |command: &Command| match command {
            Command::LeaseRenew { claim, .. } => Some((node, *claim)),
            _ => None,
        };
        let claims = step.entry.commands.iter().filter_map(of_renewal).collect();
        Place { seq: step.seq, chain: step.chain, digest: step.digest, claims }
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Ahead {
    /// The oldest first; each goes on from the one before.
    made: VecDeque<(Base, Vec<Record>, Made)>,
}

/// Which copy something was made from.
type Base = (u64, Chain);

fn base_of(replica: &Replica) -> Base {
    (replica.seq, replica.digest)
}

impl Ahead {
    /// Begins with what is being written. What does not follow what is known is left to whoever applies it later, as is what can't be read.
    pub(crate) fn begin(&mut self, maker: &Maker, replica: &Replica, records: Vec<Record>) {
        let Some(first) = records.first().map(|record| record.seq) else { return };
        // Others were being written in their place.
        while self.made.back().is_some_and(|(_, _, made)| made.replica.seq >= first) {
            self.made.pop_back();
        }
        let tip = self.made.back().map_or(replica, |(_, _, made)| &made.replica);
        if tip.seq + 1 != first || self.made.len() >= MADE_MAX {
            return;
        }
        if let Ok(made) = maker.make(tip, &records) {
            self.made.push_back((base_of(tip), records, made));
        }
    }

    /// What the first of these records do after this copy, if it has been made, and how many they are.
    pub(crate) fn take(&mut self, replica: &Replica, records: &[Record]) -> Option<(usize, Made)> {
        let (base, expected, made) = self.made.pop_front()?;
        let is_so = base == base_of(replica) && records.starts_with(&expected);
        if is_so || planted(Mutant::AheadUnchecked) && records.len() == expected.len() {
            return Some((expected.len(), made));
        }
        self.made.clear();
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::state::{By, ENTRY_FORMAT, Entry, EntryId, Role};
    use crate::engine::storage::audit;
    use crate::util::clock::HybridTime;
    use proptest::prelude::*;

    fn record(seq: u64, commands: Vec<Command>) -> Record {
        let id = EntryId { node: NodeId(1), boot: 1, n: seq };
        let by = if seq == 1 { By::Agent } else { By::User("root".to_owned()) };
        Record { seq, bytes: Entry { id, at: HybridTime::from_millis(seq), by, commands }.encode().into() }
    }

    /// An append of so many records; `letter` tells it from another one in its place.
    fn append(after: u64, count: u64, letter: char) -> Vec<Record> {
        let init = |name: &str| Command::Init {
            cluster: "c".to_owned(),
            node: name.to_owned(),
            admin: "root".to_owned(),
            admin_uid: 0,
            rules: Some(ENTRY_FORMAT),
        };
        let user = |name: String| Command::UserNew { name, role: Role::Viewer, uid: None };
        // Every fifth is refused, as its name is taken.
        let command = |seq: u64| match seq {
            1 => init("alpha"),
            seq => user(format!("{letter}{}", seq - u64::from(seq % 5 == 0))),
        };
        (after + 1..=after + count).map(|seq| record(seq, vec![command(seq)])).collect()
    }

    fn maker() -> Maker {
        let (audit, ..) = audit::open(None).unwrap();
        Maker { node: NodeId(1), boot: 1, entry_format: ENTRY_FORMAT, audit }
    }

    #[derive(Debug, Clone, Copy)]
    enum Told {
        Nothing,
        /// What is committed then.
        This,
        /// Another leader's, and then what is committed.
        AnotherFirst,
        /// What is never committed.
        Another,
    }

    proptest! {
        /// Whatever was told, the same is shown as if nothing had been.
        #[test]
        fn what_is_made_ahead_is_what_would_be_made_later(
            appends in proptest::collection::vec((1_u64..6, 0_usize..4), 1..20),
            together in 1_usize..4,
        ) {
            let (maker, mut plain, mut shown) = (maker(), Replica::new(), Replica::new());
            let (mut ahead, mut after) = (Ahead::default(), 0);
            for some in appends.chunks(together) {
                let mut committed = Vec::new();
                for (count, told) in some {
                    let (this, another) = (append(after, *count, 'a'), append(after, *count, 'b'));
                    let told = [Told::Nothing, Told::This, Told::AnotherFirst, Told::Another][*told];
                    if matches!(told, Told::AnotherFirst | Told::Another) {
                        ahead.begin(&maker, &shown, another);
                    }
                    if matches!(told, Told::AnotherFirst | Told::This) {
                        ahead.begin(&maker, &shown, this.clone());
                    }
                    committed.extend(this);
                    after += count;
                }
                let mut rest = committed.as_slice();
                while !rest.is_empty() {
                    let made = ahead.take(&shown, rest);
                    let (count, made) = made.unwrap_or_else(|| (rest.len(), maker.make(&shown, rest).unwrap()));
                    prop_assert_eq!(made.places.len(), count);
                    prop_assert_eq!(made.answers.len(), count);
                    (shown, rest) = (made.replica, &rest[count..]);
                }
                plain.take(&committed, ENTRY_FORMAT).unwrap();
                prop_assert_eq!(&shown.state, &plain.state);
                prop_assert_eq!((shown.seq, shown.chain, shown.digest), (plain.seq, plain.chain, plain.digest));
            }
        }
    }

    #[test]
    fn what_was_told_is_not_made_again() {
        let (maker, mut replica, mut ahead) = (maker(), Replica::new(), Ahead::default());
        let appends = [append(0, 3, 'a'), append(3, 2, 'a'), append(5, 1, 'a')];
        appends.iter().for_each(|records| ahead.begin(&maker, &replica, records.clone()));
        for records in &appends {
            let (count, made) = ahead.take(&replica, records).unwrap();
            assert_eq!((count, made.replica.seq), (records.len(), records.last().unwrap().seq));
            replica = made.replica;
        }
        assert!(ahead.take(&replica, &append(6, 1, 'a')).is_none());
    }
}
