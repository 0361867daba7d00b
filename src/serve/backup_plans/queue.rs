//! Decides which VM a plan saves next, and when a run's saves are over. Pure.
//!
//! A VM that is busy stays in the queue, and takes no slot. So does one whose earlier save is still running.

use blixard_engine_state::VmId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// A node serves four readers of disks, and one is left for users.
const SAVES_MAX: usize = 3;
/// Reading a whole disk can take hours, so such saves leave a slot to the others.
const WHOLE_READS_MAX: usize = SAVES_MAX - 1;
/// A run fails once it has waited this long for a busy VM.
const BUSY_PATIENCE: Duration = Duration::from_secs(20 * 60);
/// The delay after an attempt that has found the VM or its node busy. It doubles with each.
const RETRY_FIRST: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(300);

/// What the state says about saving a VM now.
pub(super) enum Readiness {
    /// The plan no longer covers it.
    Gone,
    Busy(String),
    Free {
        reads_whole_disk: bool,
    },
}

/// The request to save one VM.
#[derive(Debug, Clone, Copy)]
pub(super) struct Request {
    pub(super) vm: VmId,
    /// The runs with this id or a higher one wait for it. None if no run does.
    owed_from: Option<u64>,
    patience_ends: Instant,
    not_before: Instant,
    retry_delay: Duration,
    /// The directory has been pruned for it.
    pub(super) has_had_room: bool,
}

impl Request {
    fn new(vm: VmId, owed_from: Option<u64>, now: Instant) -> Request {
        let patience_ends = now + BUSY_PATIENCE;
        Request { vm, owed_from, patience_ends, not_before: now, retry_delay: RETRY_FIRST, has_had_room: false }
    }

    pub(super) fn is_last_attempt(&self, now: Instant) -> bool {
        self.patience_ends <= now
    }

    /// One save serves both. The older request decides how long the wait may be.
    fn merge(&mut self, newer: Request) {
        if self.owed_from.is_none() {
            self.owed_from = newer.owed_from;
            self.patience_ends = newer.patience_ends;
        }
        self.not_before = newer.not_before;
        self.has_had_room = false;
    }
}

pub(super) enum Step {
    Save(Request),
    /// Report this as its error. It is still saved when it is free.
    GiveUp(VmId, String),
}

/// What a run needs to know of the queue.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Progress {
    /// The newest round that has been queued.
    round: u64,
    owed_from: Option<u64>,
    /// The VMs whose last save has failed.
    errors: BTreeMap<VmId, String>,
}

impl Progress {
    /// Whether every VM has had its attempt since this run was requested.
    pub(super) fn has_settled(&self, run: u64) -> bool {
        self.round >= run && self.owed_from.is_none_or(|owed_from| owed_from > run)
    }

    /// `name_of` gives None for a VM that has been deleted.
    pub(super) fn errors(&self, name_of: impl Fn(VmId) -> Option<String>) -> Vec<String> {
        let name = |vm: VmId| name_of(vm).unwrap_or_else(|| vm.to_string());
        self.errors.iter().map(|(vm, error)| format!("vm {}: {error}", name(*vm))).collect()
    }
}

#[derive(Default)]
pub(super) struct Queue {
    /// The newest round that has been queued.
    pub(super) round: u64,
    waiting: Vec<Request>,
    /// Each with whether it reads a whole disk.
    running: BTreeMap<VmId, (Request, bool)>,
    errors: BTreeMap<VmId, String>,
}

impl Queue {
    pub(super) fn add_round(&mut self, round: u64, vms: &[VmId], now: Instant) {
        // Several rounds may have come since the last one that was seen.
        let owed_from = Some(self.round + 1);
        self.round = round;
        let mut unqueued = BTreeSet::from_iter(vms.iter().copied());
        self.errors.retain(|vm, _| unqueued.contains(vm));
        for request in &mut self.waiting {
            if unqueued.remove(&request.vm) {
                request.merge(Request::new(request.vm, owed_from, now));
            }
        }
        let new = vms.iter().filter(|vm| unqueued.contains(vm));
        self.waiting.extend(new.map(|vm| Request::new(*vm, owed_from, now)));
    }

    /// Its host is waiting to shut down, so it goes first.
    pub(super) fn add_urgent(&mut self, vm: VmId, now: Instant) {
        let request = self.take_waiting(vm).unwrap_or_else(|| Request::new(vm, None, now));
        self.waiting.insert(0, Request { not_before: now, ..request });
    }

    fn take_waiting(&mut self, vm: VmId) -> Option<Request> {
        self.waiting.extract_if(.., |request| request.vm == vm).next()
    }

    pub(super) fn next(&mut self, now: Instant, readiness: impl Fn(VmId) -> Readiness) -> Option<Step> {
        if self.running.len() >= SAVES_MAX {
            return None;
        }
        let whole_reads = self.running.values().filter(|(_, reads_whole_disk)| *reads_whole_disk).count();
        let mut index = 0;
        while let Some(request) = self.waiting.get_mut(index) {
            index += 1;
            if now < request.not_before || self.running.contains_key(&request.vm) {
                continue;
            }
            match readiness(request.vm) {
                Readiness::Gone => {
                    self.errors.remove(&request.vm);
                    index -= 1;
                    self.waiting.remove(index);
                }
                Readiness::Busy(reason) if request.owed_from.is_some() && request.is_last_attempt(now) => {
                    request.owed_from = None;
                    self.errors.insert(request.vm, reason.clone());
                    return Some(Step::GiveUp(request.vm, reason));
                }
                Readiness::Busy(_) => {}
                Readiness::Free { reads_whole_disk: true } if whole_reads >= WHOLE_READS_MAX => {}
                Readiness::Free { reads_whole_disk } => {
                    let request = self.waiting.remove(index - 1);
                    self.running.insert(request.vm, (request, reads_whole_disk));
                    return Some(Step::Save(request));
                }
            }
        }
        None
    }

    /// The VM's save is over.
    pub(super) fn end(&mut self, vm: VmId, error: Option<String>) {
        self.running.remove(&vm);
        match error {
            Some(error) => self.errors.insert(vm, error),
            None => self.errors.remove(&vm),
        };
    }

    /// The attempt has found something busy that the state does not show, such as the readers of the VM's node.
    pub(super) fn retry_later(&mut self, vm: VmId, now: Instant) {
        let Some((request, _)) = self.running.remove(&vm) else { return };
        let retry_delay = RETRY_MAX.min(2 * request.retry_delay);
        self.requeue(Request { not_before: now + request.retry_delay, retry_delay, ..request });
    }

    /// The attempt has found the directory full. It goes last, because it may take all the room that is made.
    pub(super) fn retry_with_room(&mut self, vm: VmId) {
        if let Some((request, _)) = self.running.remove(&vm) {
            self.requeue(Request { has_had_room: true, ..request });
        }
    }

    fn requeue(&mut self, mut request: Request) {
        if let Some(newer) = self.take_waiting(request.vm) {
            request.merge(newer);
        }
        self.waiting.push(request);
    }

    /// When [`Queue::next`] may have another answer although the state has not changed.
    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let deadlines = self.waiting.iter().flat_map(|request| [request.not_before, request.patience_ends]);
        deadlines.filter(|deadline| *deadline > now).min()
    }

    pub(super) fn progress(&self) -> Progress {
        let unfinished = self.waiting.iter().chain(self.running.values().map(|(request, _)| request));
        let owed_from = unfinished.filter_map(|request| request.owed_from).min();
        Progress { round: self.round, owed_from, errors: self.errors.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUSY: u64 = 1;
    /// These and all above have no earlier backup.
    const LARGE: u64 = 100;

    fn readiness(vm: VmId) -> Readiness {
        match vm.0 {
            BUSY => Readiness::Busy("it is migrating".to_owned()),
            id => Readiness::Free { reads_whole_disk: id >= LARGE },
        }
    }

    fn queue_of(round: u64, vms: &[u64], now: Instant) -> Queue {
        let mut queue = Queue::default();
        queue.add_round(round, &Vec::from_iter(vms.iter().copied().map(VmId)), now);
        queue
    }

    fn start_all(queue: &mut Queue, now: Instant, readiness: fn(VmId) -> Readiness) -> Vec<u64> {
        let vm_of = |step| if let Step::Save(request) = step { request.vm.0 } else { 0 };
        std::iter::from_fn(|| queue.next(now, readiness)).map(vm_of).collect()
    }

    #[test]
    fn busy_vms_and_first_backups_leave_a_slot_to_the_others_in_every_round() {
        let now = Instant::now();
        let vms = [BUSY, LARGE, LARGE + 1, LARGE + 2, 2, 3];
        let mut queue = queue_of(10, &vms, now);
        assert_eq!(start_all(&mut queue, now, readiness), [LARGE, LARGE + 1, 2]);
        queue.end(VmId(2), None);
        assert_eq!(start_all(&mut queue, now, readiness), [3]);
        queue.end(VmId(3), None);

        queue.add_round(20, &vms.map(VmId), now);
        assert_eq!(start_all(&mut queue, now, readiness), [2]);
        assert!(!queue.progress().has_settled(10));
    }

    #[test]
    fn a_run_waits_only_for_the_saves_that_it_asked_for() {
        let now = Instant::now();
        let mut queue = queue_of(10, &[2], now);
        start_all(&mut queue, now, readiness);
        queue.add_round(20, &[VmId(2)], now);
        assert!(start_all(&mut queue, now, readiness).is_empty(), "a VM has one save at a time");
        queue.end(VmId(2), Some("it broke".to_owned()));
        let progress = queue.progress();
        assert_eq!([10, 20, 30].map(|run| progress.has_settled(run)), [true, false, false]);
        assert_eq!(progress.errors(|_| None), ["vm 2: it broke"]);
        assert_eq!(progress.errors(|_| Some("web".to_owned())), ["vm web: it broke"]);
    }

    #[test]
    fn a_vm_that_stays_busy_fails_its_run_and_is_saved_when_it_is_free() {
        let now = Instant::now();
        let mut queue = queue_of(10, &[BUSY], now);
        assert!(queue.next(now, readiness).is_none());
        let later = queue.next_deadline(now).unwrap();
        assert!(matches!(queue.next(later, readiness), Some(Step::GiveUp(VmId(BUSY), _))));
        assert!(queue.progress().has_settled(10) && queue.next(later, readiness).is_none());
        assert_eq!(start_all(&mut queue, later, |_| Readiness::Free { reads_whole_disk: false }), [BUSY]);
    }

    #[test]
    fn a_retry_waits_and_an_urgent_save_does_not() {
        let now = Instant::now();
        let mut queue = queue_of(10, &[2, 3, 4, 5], now);
        assert_eq!(start_all(&mut queue, now, readiness), [2, 3, 4]);
        queue.retry_later(VmId(2), now);
        queue.add_urgent(VmId(6), now);
        assert_eq!(start_all(&mut queue, now, readiness), [6]);
        queue.end(VmId(3), None);
        queue.end(VmId(4), None);
        assert_eq!(start_all(&mut queue, now, readiness), [5]);
        assert_eq!(start_all(&mut queue, now + RETRY_FIRST, readiness), [2]);
    }
}
