//! The part of a transaction that every handler gets: the entry's position, time and submitter, and an event sink.

use crate::archive::EventRow;
use crate::rules::Rules;
use crate::{
    ArchiveRecord, CallId, DirectoryTimes, EntryId, Event, EventKind, LastChange, NodeId, ObjectKind, PlanEvent,
    Subject, VmId, VolumeId,
};
use blixard_util::clock::HybridTime;
use imbl::OrdMap;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A handler that touches one entity takes only that entity's sub-state and this.
pub(crate) struct Context {
    /// The entry's sequence number.
    pub(crate) seq: u64,
    /// The cluster's time, which does not change during an entry.
    pub(crate) now: HybridTime,
    /// The submitting node.
    pub(crate) node: NodeId,
    /// The submitting node's boot number, which identifies the run of its daemon.
    pub(crate) boot: u64,
    /// Whether the entry emits the archive's public rows.
    pub(crate) keeps_history: bool,
    /// The rules that were in force when the entry began.
    pub(crate) rules: Rules,
    /// The user whose command is running. None for an agent, and for what the cluster does by itself.
    pub(crate) actor: Option<Arc<str>>,
    /// The volumes that may have to follow a change, and the VMs whose volumes have changed.
    pub(crate) unsettled_volumes: BTreeSet<VolumeId>,
    pub(crate) unsettled_vms: BTreeSet<VmId>,
    /// The VMs whose calls have yet to be judged.
    pub(crate) changed_vms: BTreeSet<VmId>,
    /// The call that the entry's commands belong to.
    pub(crate) call: Option<CallId>,
    /// The events that hooks do not get. See [`crate::backup::repeats`].
    pub(crate) repeated_failures: BTreeSet<(Subject, PlanEvent)>,
    events: Vec<Event>,
    archive: Vec<ArchiveRecord>,
    /// The kinds of objects that have changed, each with whether the listing of its directory has changed too.
    touched: BTreeMap<ObjectKind, bool>,
}

impl Context {
    pub(crate) fn new(seq: u64, now: HybridTime, entry: EntryId) -> Context {
        Context {
            seq,
            now,
            node: entry.node,
            boot: entry.boot,
            keeps_history: false,
            rules: Rules::FIRST,
            actor: None,
            unsettled_volumes: BTreeSet::new(),
            unsettled_vms: BTreeSet::new(),
            changed_vms: BTreeSet::new(),
            call: None,
            repeated_failures: BTreeSet::new(),
            events: Vec::new(),
            archive: Vec::new(),
            touched: BTreeMap::new(),
        }
    }

    /// A context of the same entry, for a command that is only tried.
    pub(crate) fn scratch(&self) -> Context {
        let entry = EntryId { node: self.node, boot: self.boot, n: 0 };
        Context { rules: self.rules, ..Context::new(self.seq, self.now, entry) }
    }

    /// Emits an event, and updates the modification time of the subject's directory.
    pub(crate) fn event(&mut self, subject: Subject, kind: EventKind) {
        self.owned_event(subject, kind, None, None);
    }

    /// Like [`Context::event`], for a subject whose owner may read the event in the archive. `name` is for a subject
    /// whose path has only an id.
    pub(crate) fn owned_event(
        &mut self,
        subject: Subject,
        kind: EventKind,
        owner: Option<Arc<str>>,
        name: Option<Arc<str>>,
    ) {
        match subject.kind() {
            Some(objects) if matches!(kind, EventKind::Created | EventKind::Removed) => self.touch_members(objects),
            Some(objects) => self.touch(objects),
            None => {}
        }
        let event = Event { seq: self.seq, at: self.now, subject, kind };
        if self.keeps_history {
            self.archive(ArchiveRecord::Event(EventRow {
                event: event.clone(),
                owner,
                name,
                actor: self.actor.clone(),
            }));
        }
        self.events.push(event);
    }

    /// Emits an event that only live readers and hooks get. See [`crate::operation::routine`].
    pub(crate) fn routine_event(&mut self, subject: Subject, kind: EventKind) {
        if let Some(objects) = subject.kind() {
            self.touch(objects);
        }
        self.events.push(Event { seq: self.seq, at: self.now, subject, kind });
    }

    /// Emits a record for the archive.
    pub(crate) fn archive(&mut self, record: ArchiveRecord) {
        self.archive.push(record);
    }

    /// The events emitted so far.
    pub(crate) fn events(&self) -> &[Event] {
        &self.events
    }

    /// Records that an object of this kind has changed.
    pub(crate) fn touch(&mut self, kind: ObjectKind) {
        self.touched.entry(kind).or_default();
    }

    /// Records that an object of this kind was created, removed or renamed.
    pub(crate) fn touch_members(&mut self, kind: ObjectKind) {
        self.touched.insert(kind, true);
    }

    /// Stores the modification times and returns the entry's events and archive records.
    pub(crate) fn finish(
        self,
        directories: &mut OrdMap<ObjectKind, DirectoryTimes>,
    ) -> (Vec<Event>, Vec<ArchiveRecord>) {
        let change = LastChange { seq: self.seq, at: self.now };
        for (kind, has_new_listing) in self.touched {
            let times = directories.entry(kind).or_default();
            times.objects = change;
            if has_new_listing {
                times.members = change;
            }
        }
        (self.events, self.archive)
    }
}
