//! `up=yes`: deploys a spec file one VM at a time, in the order of `after=`.
//!
//! ```text
//!   diff up=yes              rehearses all of the following
//!   apply up=yes             applies all lines but those of existing VMs, and lists the turns
//!   apply up=yes turn=NAME   applies one VM's line, and begins the update that a container then needs
//! ```
//!
//! A turn is one transaction, so neither a refusal nor a client that dies leaves a container with untried settings.
//! The client only waits between the turns.

use super::document::{Document, UpOptions};
use super::kinds::Kind;
use super::line::Line;
use super::plan::{Plan, Planner, Restart, Step, remark_line, restart_advice};
use super::vm::has_stand_in_image;
use crate::core::handles::OpenContext;
use blixard_api::report::{Action, PULL_PREFIX, Turn};
use blixard_engine_state::image::ImageSource;
use blixard_engine_state::vm::version;
use blixard_engine_state::{
    Command, Conditions, DesiredState, HealthState, ObjectKind, SpecChanges, State, UpdateOptions, Vm, VmVerb,
};
use blixard_risks::{Write, losses_of};
use blixard_text::attrs::shown;
use blixard_text::{Refusal, escaped};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A service that has ended because its database was away needs about this long to run again.
const PATIENCE_MIN_MS: u64 = 30_000;
const REGISTRY_SCHEMES: [&str; 3] = ["docker://", "oci://", "oci+http://"];

struct Deployment<'a> {
    planner: Planner<'a>,
    document: &'a Document,
    options: &'a UpOptions,
    /// The lines for the client, and the comments about VMs whose turns it will skip.
    summary: Vec<String>,
}

pub(super) fn plan(open: &OpenContext, document: &Document, options: &UpOptions) -> Result<Plan, Refusal> {
    let before = open.server.engine().state();
    let planner = Planner::new(open, document, before.clone());
    let mut deployment = Deployment { planner, document, options, summary: Vec::new() };
    let mut plan = match &options.turn {
        Some(name) => deployment.plan_turn(name)?,
        None => deployment.plan_all(&before)?,
    };
    for line in &deployment.summary {
        plan.report.extend([&escaped(line), "\n"]);
    }
    Ok(plan)
}

impl Deployment<'_> {
    fn plan_all(&mut self, before: &Arc<State>) -> Result<Plan, Refusal> {
        let is_due = |kind: &Kind, line: &Line| !is_vm(kind) || before.vms.named(&line.name).is_none();
        self.planner.declare_all(is_due)?;
        let mut preparation = self.planner.clone();
        let mut images = BTreeSet::new();
        for (kind, line) in in_start_order(self.document) {
            self.take_turn(kind, line)?;
            images.extend(line.value("image").filter(|image| is_from_registry(before, image)));
        }
        self.summary.extend(images.iter().map(|image| format!("{PULL_PREFIX}{image}")));
        let planner = if self.document.is_applied { &mut preparation } else { &mut self.planner };
        planner.report_losses();
        Ok(std::mem::take(&mut planner.plan))
    }

    fn plan_turn(&mut self, name: &str) -> Result<Plan, Refusal> {
        let found = self.document.lines.iter().find(|(kind, line)| is_vm(kind) && line.name == name);
        let Some((kind, line)) = found else {
            return Err(Refusal::invalid(format!("invalid turn={}: the file has no such VM", shown(name))));
        };
        if self.take_turn(kind, line)? == Action::Wake {
            // Its line must not take effect without its update.
            return Ok(Plan::default());
        }
        self.planner.report_losses();
        Ok(std::mem::take(&mut self.planner.plan))
    }

    fn take_turn(&mut self, kind: &'static Kind, given: &Line) -> Result<Action, Refusal> {
        let (before, first_step) = (self.planner.after.clone(), self.planner.plan.steps.len());
        let old = before.vms.named(&given.name);
        let mut line = given.clone();
        let image = old.and_then(|old| hold_back_image(&before, old, &mut line));
        let commands = self.planner.declare(kind, &line)?.commands;
        let is_changed = self.planner.plan.steps.len() > first_step;

        let declared = self.planner.after.clone();
        let vm = declared.vms.named(&line.name).ok_or_else(|| Refusal::fault("a declared VM is missing"))?;
        // The protection that this very line adds is for later changes.
        let permits_protected = self.options.permits_protected || old.is_none_or(|old| !old.spec.is_protected());
        let (action, verb) = self.decide(vm, image.as_deref(), permits_protected).map_err(|why| line.refusal(why))?;
        let action = if action == Action::Keep && is_changed { Action::Change } else { action };

        if is_changed {
            let is_updated = matches!(action, Action::Update | Action::Wake);
            self.planner.describe(kind, &line, if is_updated { Restart::ByUpdate } else { Restart::ByUser });
        } else if let Some(advice) = restart_advice(&declared, vm).filter(|_| !vm.boot.is_container()) {
            self.summary.push(format!("# vm {} {advice}", line.name));
        }
        commands.warnings.iter().for_each(|warning| self.planner.warn(warning));
        self.summary.extend(commands.comments.iter().map(|comment| format!("# {comment}")));
        if let Some(verb) = verb {
            self.add_verb(&line, vm, verb, first_step)?;
        }
        if action == Action::Wake {
            self.report_losses_after_wake(vm, image);
        }
        if action == Action::Start {
            // This checks the quota, and the VMs after it must find it started.
            self.planner.rehearse(&[command(vm, VmVerb::Start)]).map_err(|refusal| line.refusal(refusal))?;
        }
        self.summary.push(Turn { vm: line.name, action, patience_ms: patience_ms(vm) }.to_string());
        Ok(action)
    }

    /// What the VM needs once it has its line's attributes, and the verb that goes with that line.
    fn decide(
        &self,
        vm: &Vm,
        image: Option<&str>,
        permits_protected: bool,
    ) -> Result<(Action, Option<VmVerb>), Refusal> {
        let state = &self.planner.after;
        if vm.operations.update().is_some() {
            let name = vm.label();
            return Err(Refusal::busy(format!(
                "vm {name} is busy: it is being updated; try again when that has ended"
            )));
        }
        let has_new_image = image.is_some_and(|image| image != vm.spec.image);
        let image = image.map(str::to_owned);
        if vm.is_in_sleep() {
            let has_new_version = has_new_image || (vm.boot.is_container() && version::has_untried_settings(vm, state));
            return Ok((if has_new_version { Action::Wake } else { Action::Keep }, None));
        }
        // It has no disk yet, and so no version to go back to.
        if vm.power.node().is_none() {
            let changes = SpecChanges { image, ..SpecChanges::default() };
            return Ok((Action::Start, has_new_image.then_some(VmVerb::Set { name: None, changes })));
        }
        if vm.boot.is_container() {
            let options = UpdateOptions { takes_settings: true, permits_protected, snapshots_of: self.to_snapshot(vm) };
            let image = image.or_else(|| Some(vm.spec.image.clone()));
            let update = VmVerb::Update { image, rollback: true, options };
            let updated = self.planner.state_after(&[command(vm, update.clone())])?;
            if updated.vms.get(vm.id).is_some_and(|vm| vm.operations.update().is_some()) {
                return Ok((Action::Update, Some(update)));
            }
        }
        Ok((if is_up(vm) { Action::Keep } else { Action::Start }, None))
    }

    /// The update of a sleeping VM cannot be rehearsed, but a person must be asked before anything begins.
    fn report_losses_after_wake(&mut self, vm: &Vm, image: Option<String>) {
        let command = command(vm, VmVerb::Update { image, rollback: true, options: UpdateOptions::default() });
        let (state, user) = (self.planner.after.clone(), &self.planner.open.caller.user);
        let write =
            Write { before: &state, after: &state, user, command: &command, created: None, is_from_spec_file: false };
        for remark in losses_of(&write).iter().filter(|remark| remark.is_loss) {
            self.planner.say(&remark_line(remark));
        }
    }

    /// The VMs of its `after=` that the file has too.
    fn to_snapshot(&self, vm: &Vm) -> Vec<String> {
        let mut names = Vec::new();
        for name in &vm.spec.service.after {
            let Some(other) = self.planner.after.predecessor(&vm.owner, name) else { continue };
            let is_in_file = self.document.declared.contains_key(&(ObjectKind::Vm, name.clone()));
            // In a rehearsal, the work of earlier turns has only begun, and would stand in the way of a snapshot.
            let is_settled = other.power.is_running() && other.operations.is_empty();
            if is_in_file && (self.options.turn.is_some() || is_settled) {
                names.push(name.clone());
            }
        }
        names
    }

    /// Puts the verb into the step of its VM's line, and reports it.
    fn add_verb(&mut self, line: &Line, vm: &Vm, verb: VmVerb, first_step: usize) -> Result<(), Refusal> {
        let (word, image) = match &verb {
            VmVerb::Set { changes, .. } => ("change", changes.image.as_ref()),
            VmVerb::Update { image, .. } => ("update", image.as_ref()),
            _ => return Err(Refusal::fault("a turn has an unexpected verb")),
        };
        match image.filter(|image| **image != vm.spec.image) {
            Some(image) => self.planner.say(&format!("{word} vm {}: image {} -> {image}", line.name, vm.spec.image)),
            None => self.planner.say(&format!("{word} vm {}", line.name)),
        }

        let (before, command) = (self.planner.after.clone(), command(vm, verb));
        self.planner.rehearse(std::slice::from_ref(&command)).map_err(|refusal| line.refusal(refusal))?;
        let (after, user) = (&*self.planner.after, &self.planner.open.caller.user);
        let write = Write { before: &before, after, user, command: &command, created: None, is_from_spec_file: false };
        for remark in losses_of(&write) {
            self.planner.say(&remark_line(&remark));
        }

        match self.planner.plan.steps.get_mut(first_step) {
            Some(step) => step.commands.push(command),
            None => {
                self.planner.plan.steps.push(Step { origin: format!("line {}", line.number), commands: vec![command] })
            }
        }
        Ok(())
    }
}

fn is_vm(kind: &Kind) -> bool {
    kind.table.entity == ObjectKind::Vm
}

fn command(vm: &Vm, verb: VmVerb) -> Command {
    Command::Vm { vm: vm.id, verb, conditions: Conditions::default() }
}

/// The lines of the VMs, each after those of its `after=`.
fn in_start_order(document: &Document) -> Vec<(&'static Kind, &Line)> {
    let mut waiting = Vec::from_iter(document.lines.iter().map(|(kind, line)| (*kind, line)));
    waiting.retain(|(kind, _)| is_vm(kind));
    let mut ordered = Vec::new();
    while !waiting.is_empty() {
        let names = BTreeSet::from_iter(waiting.iter().map(|(_, line)| line.name.clone()));
        let is_free =
            |line: &Line| line.value("after").unwrap_or_default().split(',').all(|name| !names.contains(name));
        let count_before = ordered.len();
        ordered.extend(waiting.extract_if(.., |(_, line)| is_free(line)));
        // The state machine refuses the cycle, with a better message.
        if ordered.len() == count_before {
            ordered.append(&mut waiting);
        }
    }
    ordered
}

/// Puts a container's own image in place of its line's, because only an update may change it. Returns the image that
/// the line stands for.
fn hold_back_image(state: &State, vm: &Vm, line: &mut Line) -> Option<String> {
    if !vm.boot.is_container() || has_stand_in_image(vm) {
        return None;
    }
    let own = &vm.spec.image;
    let value = line.attrs.iter_mut().find(|attr| attr.key == "image")?.value.as_mut()?;
    let given = std::mem::replace(value, own.clone());
    // The image may have returned to the contents of this earlier version.
    let is_same = state.images.is_replaced_version(own, &given) && state.images.newer_than(own).is_none();
    Some(if is_same { own.clone() } else { given })
}

fn is_from_registry(state: &State, name: &str) -> bool {
    let Some(image) = state.images.named(name).filter(|image| image.replaced_by.is_none()) else { return false };
    match image.import.as_ref().map(|import| &import.request.source) {
        Some(ImageSource::Url { url }) => REGISTRY_SCHEMES.iter().any(|scheme| url.starts_with(scheme)),
        _ => false,
    }
}

/// True if it runs, and no result of its start is still to come.
fn is_up(vm: &Vm) -> bool {
    let is_running = vm.power.is_running() && vm.power.desired() == DesiredState::Running;
    // Another guest may lack an agent, and then never counts as ready.
    let is_booting = vm.boot.is_container() && !vm.is_ready();
    is_running && !is_booting && vm.health() != Some(HealthState::Unknown)
}

fn patience_ms(vm: &Vm) -> u64 {
    let policy = vm.spec.health_policy();
    let round_ms = policy.every_ms.saturating_add(policy.timeout_ms);
    round_ms.saturating_mul(u64::from(policy.rise) + 1).max(PATIENCE_MIN_MS)
}
