//! Runs the verbs of a call, and deferred verbs when they are due.

use super::deferred::{Deferred, defer, not_flushed, queue, set_queue};
use super::settle::{advance, settle_calls};
use super::{Call, Goal, Note, VmGoal, forgotten, goals, stored_warnings, wake};
use crate::transaction::Transaction;
use crate::vm::sleep;
use crate::volume::named::settle::settle_volumes;
use crate::{CallId, Command, Conditions, EventKind, Principal, Reply, Vm, VmId, VmTransition, VmVerb};
use blixard_text::Refusal;

/// Checks a command's permissions, and calls its handler.
pub(crate) type Dispatch = fn(&mut Transaction<'_>, &Command) -> Result<Reply, Refusal>;

impl Call {
    /// Runs one of its commands.
    pub(crate) fn run(
        &mut self,
        tx: &mut Transaction<'_>,
        command: &Command,
        dispatch: Dispatch,
    ) -> Result<Reply, Refusal> {
        let stores_warnings = !tx.rules().derives_call_warnings();
        let Command::Vm { vm: id, verb, conditions } = command else {
            let reply = dispatch(tx, command)?;
            self.follow(tx, command, &reply, stores_warnings);
            return Ok(reply);
        };
        let vm = tx.state.vms.get(*id).cloned();
        let own_verbs =
            |tx: &Transaction<'_>| queue(tx.state, *id).iter().filter(|waiting| waiting.call == tx.cx.call).count();
        let deferred_before = own_verbs(tx);
        let reply = match &vm {
            Some(vm) if wake::must_wait(tx, vm, verb, |tx| dispatch(tx, command))? => {
                defer(tx, vm, verb.clone())?;
                if conditions.version.is_some() {
                    // A second verb with the same `version=` must be refused.
                    tx.update_vm(vm.id, |_, _| VmTransition::Changed(EventKind::Set));
                }
                Reply::Done
            }
            _ => dispatch(tx, command)?,
        };
        if stores_warnings && let Some(before) = &vm {
            stored_warnings::warn_of_losses(self, tx.state, before, verb);
        }
        if own_verbs(tx) > deferred_before && !matches!(verb, VmVerb::ForceDelete { .. }) {
            self.expect(Goal::Vm(*id, VmGoal::Deferred));
        } else {
            self.follow(tx, command, &reply, stores_warnings);
        }
        Ok(reply)
    }

    /// Notes a command that repeats the `id=` of an earlier write, which had other lines.
    pub(crate) fn repeat(&mut self, tx: &Transaction<'_>, earlier: Option<CallId>, reply: &Reply) {
        match earlier {
            Some(_) if earlier == tx.cx.call => {}
            Some(id) => match tx.state.calls.get(id).map(Call::outcome) {
                Some(Some(Ok(()))) => {}
                // A failure may be that of another line.
                Some(_) => self.fail(Refusal::timed_out("its id= is that of another write; repeat that as it was")),
                None => self.fail(forgotten()),
            },
            None => self.fail(Refusal::timed_out("its id= was first written to ctl, which records no outcome")),
        }
        if let Reply::Created(vm) = reply {
            self.note(Note::Created(format!("vms/{vm}").into()));
        }
    }

    /// Stores it after its last command.
    pub(crate) fn finish(mut self, tx: &mut Transaction<'_>, id: CallId) {
        advance(tx, id, &mut self, None);
        tx.state.calls.add(id, self);
    }

    fn follow(&mut self, tx: &mut Transaction<'_>, command: &Command, reply: &Reply, stores_warnings: bool) {
        // The same settings may have failed before, so the node applies them again.
        if let Some(vm) = goals::vm_to_configure(tx.state, command)
            && vm.power.run.device_round.is_none()
        {
            let has_failed_before = vm.operations.last.device_error.is_some();
            let requested = tx.edit_vm(vm.id, |tx, vm| {
                vm.request_device_settings(tx.cx.seq)?;
                Ok(VmTransition::Changed(EventKind::Set))
            });
            if let Err(refusal) = requested
                && has_failed_before
            {
                self.fail(refusal);
            }
        }
        settle_volumes(tx);
        goals::add(self, tx.state, command, reply, stores_warnings);
    }
}

/// Judges the calls that this command may have decided.
pub(crate) fn after_command(tx: &mut Transaction<'_>, command: &Command, reply: &Reply) {
    // A report that was outdated decides nothing.
    settle_calls(tx, Some(command).filter(|_| *reply != Reply::Unchanged));
}

/// Judges calls, and takes the next step of each VM's deferred verbs. Returns true if that has changed a VM.
pub(crate) fn settle(tx: &mut Transaction<'_>, dispatch: Dispatch) -> bool {
    let mut has_changed = settle_calls(tx, None);
    for (id, queue) in &tx.state.calls.deferred.clone() {
        let (Some(vm), Some((first, rest))) = (tx.state.vms.get(*id).cloned(), queue.split_first()) else {
            set_queue(tx.state, *id, Vec::new());
            continue;
        };
        if vm.power.is_asleep() && !first.is_deletion() && !first.has_woken {
            set_queue(tx.state, *id, [&[Deferred { has_woken: true, ..first.clone() }], rest].concat());
            let _in_its_status = sleep::wake(tx, *id);
            has_changed = true;
        } else if first.is_due(tx.state, &vm) {
            // The verb must not line up behind those that came after it.
            set_queue(tx.state, *id, Vec::new());
            run_deferred(tx, &vm, first, dispatch);
            set_queue(tx.state, *id, rest.to_vec());
            tx.cx.changed_vms.insert(*id);
            settle_calls(tx, None);
            has_changed = true;
        }
    }
    has_changed
}

fn run_deferred(outer: &mut Transaction<'_>, vm: &Vm, deferred: &Deferred, dispatch: Dispatch) {
    let by = Principal::User(deferred.user.clone());
    let tx = &mut Transaction { state: outer.state, cx: outer.cx, by: &by, jobs_changed: outer.jobs_changed };
    let command = Command::Vm { vm: vm.id, verb: deferred.verb.clone(), conditions: Conditions::default() };
    tx.cx.actor = Some(deferred.user.as_str().into());
    let outcome = if deferred.is_deletion() && vm.power.has_suspended_memory() {
        Err(not_flushed(vm))
    } else {
        tx.rehearse(|tx| dispatch(tx, &command)).and_then(|_| dispatch(tx, &command))
    };
    tx.cx.actor = None;
    if let Err(refusal) = &outcome {
        record_failure(tx, vm.id, refusal);
    }
    let Some(id) = deferred.call else { return };
    let Some(mut call) = tx.state.calls.unfinished(id) else { return };
    // The serving node has replied long before this verb ran.
    let stores_warnings = true;
    match outcome {
        Ok(reply) => call.follow(tx, &command, &reply, stores_warnings),
        Err(refusal) => call.fail(refusal),
    }
    if matches!(deferred.verb, VmVerb::Stop { .. }) && vm.power.has_suspended_memory() {
        call.warn(format!("{} did not wake to shut down, and is suspended; see its status", vm.display_name()));
    }
    tx.state.calls.store(id, call);
}

/// The caller may be gone, or may have written to `ctl`.
fn record_failure(tx: &mut Transaction<'_>, id: VmId, refusal: &Refusal) {
    let event = EventKind::trouble(&format!("a deferred verb was refused: {refusal}"));
    tx.update_vm(id, |_, _| VmTransition::Changed(event));
}
