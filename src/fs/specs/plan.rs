//! Plans a spec file by running its commands on a copy of the state.
//!
//! So the state machine makes every check, and a difference is whatever changes an object's canonical form.

use super::compare::differences;
use super::document::Document;
use super::kinds::{KINDS, Kind};
use super::line::{Commands, Line, refused_at};
use crate::core::handles::OpenContext;
use blixard_api::report::{LOSS_PREFIX, NOTE_PREFIX, WARNING_PREFIX};
use blixard_engine_state::attr_table::AttributeDoc;
use blixard_engine_state::{ActualState, Command, Declaration, ObjectKind, State, Vm, storage};
use blixard_risks::{Object, Remark, Write, added_risks, losses_of, warning_line};
use blixard_text::{Refusal, escaped, unexpanded};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Clone, Default)]
pub(super) struct Plan {
    /// They precede the steps, each in an entry of its own. If the steps fail, what they have stored expires.
    pub(super) uploads: Vec<Command>,
    pub(super) steps: Vec<Step>,
    /// A line that starts with `create`, `change` or `delete` for each difference, and comments.
    pub(super) report: String,
    /// The paths of the objects to prune; None without `prune=yes`.
    pub(super) deletions: Option<Vec<String>>,
    pub(super) is_applied: bool,
}

/// Commands that must take effect together.
#[derive(Clone)]
pub(super) struct Step {
    /// What an error names.
    pub(super) origin: String,
    pub(super) commands: Vec<Command>,
}

#[derive(Clone)]
pub(super) struct Planner<'a> {
    pub(super) open: &'a OpenContext,
    document: &'a Document,
    /// The full name of the document's set.
    set: Option<String>,
    before: Arc<State>,
    pub(super) after: Arc<State>,
    docs: BTreeMap<ObjectKind, Vec<AttributeDoc>>,
    pub(super) plan: Plan,
}

pub(super) struct Item<'a> {
    kind: &'static Kind,
    line: &'a Line,
    pub(super) commands: Commands,
}

/// Who restarts a VM for the changes that need it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Restart {
    ByUser,
    ByUpdate,
}

/// Selects the commands that are due.
type Phase = fn(&Commands) -> &[Command];

impl Plan {
    pub(super) fn new(open: &OpenContext, document: &Document) -> Result<Plan, Refusal> {
        let mut planner = Planner::new(open, document, open.server.engine().state());
        planner.declare_all(|_, _| true)?;
        if document.prunes {
            KINDS.iter().rev().try_for_each(|kind| planner.prune(kind))?;
        }
        planner.report_losses();
        Ok(planner.plan)
    }
}

impl<'a> Planner<'a> {
    pub(super) fn new(open: &'a OpenContext, document: &'a Document, before: Arc<State>) -> Planner<'a> {
        let set = document.set.as_ref().map(|set| before.full_set_name(&open.caller.user, set));
        let plan =
            Plan { is_applied: document.is_applied, deletions: document.prunes.then(Vec::new), ..Plan::default() };
        let docs = KINDS.iter().map(|kind| (kind.table.entity, kind.table.attributes())).collect();
        Planner { open, document, set, after: before.clone(), before, docs, plan }
    }

    /// Plans and reports the lines that are due.
    pub(super) fn declare_all(&mut self, is_due: impl Fn(&Kind, &Line) -> bool) -> Result<(), Refusal> {
        let items = self.run_all(is_due)?;
        // Comparing every object is slow, and finds nothing in a plan without steps.
        let has_changes = !self.plan.steps.is_empty();
        let mut other_sets = BTreeSet::new();
        for Item { kind, line, commands } in items {
            if has_changes {
                self.describe(kind, line, Restart::ByUser);
            }
            commands.warnings.iter().for_each(|warning| self.warn(warning));
            commands.comments.iter().for_each(|comment| self.say(&format!("# {comment}")));
            if self.set.is_none() {
                other_sets.extend(set_of(&self.after, kind, &line.name).map(str::to_owned));
            }
        }
        for set in other_sets {
            self.say(&format!("# the set {set} can still prune objects of this file; a 'set' line takes them over"));
        }
        Ok(())
    }

    /// Plans one line by itself. That adds at most one step.
    pub(super) fn declare<'l>(&mut self, kind: &'static Kind, line: &'l Line) -> Result<Item<'l>, Refusal> {
        let item = self.item(kind, line)?;
        self.add_uploads(&item)?;
        self.run(&item, &item.commands.first)?;
        Ok(item)
    }

    fn run_all(&mut self, is_due: impl Fn(&Kind, &Line) -> bool) -> Result<Vec<Item<'a>>, Refusal> {
        let mut items = Vec::new();
        let mut refused = Vec::new();
        for kind in &KINDS {
            let mut same_kind = Vec::new();
            for (other, line) in &self.document.lines {
                if other.word() == kind.word() && is_due(kind, line) {
                    same_kind.push(self.item(kind, line)?);
                }
            }
            for item in &same_kind {
                self.add_uploads(item)?;
            }
            same_kind.iter().for_each(|item| self.attempt(&item.line.name, &item.commands.claims));
            for item in same_kind {
                if self.run(&item, &item.commands.first).is_ok() { items.push(item) } else { refused.push(item) }
            }
        }
        self.settle(refused.iter().collect(), |commands| &commands.first)?;
        items.append(&mut refused);
        self.settle(items.iter().collect(), |commands| &commands.last)?;
        Ok(items)
    }

    fn item<'l>(&self, kind: &'static Kind, line: &'l Line) -> Result<Item<'l>, Refusal> {
        let commands = (kind.commands)(&self.open.request(&self.after), line);
        Ok(Item { kind, line, commands: commands.map_err(|refusal| line.refusal(refusal))? })
    }

    fn add_uploads(&mut self, item: &Item<'_>) -> Result<(), Refusal> {
        for command in &item.commands.uploads {
            // Several VMs often have the same file.
            if !self.plan.uploads.contains(command) {
                self.rehearse(std::slice::from_ref(command)).map_err(|refusal| item.line.refusal(refusal))?;
                self.plan.uploads.push(command.clone());
            }
        }
        Ok(())
    }

    /// Finds an order that works: one line may free the port or the quota that another needs.
    fn settle(&mut self, mut pending: Vec<&Item<'_>>, phase: Phase) -> Result<(), Refusal> {
        pending.retain(|item| self.run(item, phase(&item.commands)).is_err());
        if pending.is_empty() {
            return Ok(());
        }
        pending.iter().for_each(|item| self.attempt(&item.line.name, &item.commands.releases));
        self.release_pruned();
        loop {
            let count = pending.len();
            pending.retain(|item| self.run(item, phase(&item.commands)).is_err());
            if pending.len() == count {
                return pending.iter().try_for_each(|item| self.run(item, phase(&item.commands)));
            }
        }
    }

    /// A deleted VM would keep its ports and addresses until its node has removed its files.
    fn release_pruned(&mut self) {
        let state = self.after.clone();
        for vm in state.vms.iter().filter(|vm| !vm.spec.is_protected()) {
            if let Some(name) = vm.name.as_deref().filter(|name| self.is_dropped(ObjectKind::Vm, name)) {
                self.attempt(name, &super::vm::releases(vm, None));
            }
        }
    }

    /// Whether the file prunes, and no longer has this member of its set.
    fn is_dropped(&self, kind: ObjectKind, name: &str) -> bool {
        let set = self.after.subject_named(kind, name).and_then(|object| self.after.set_of(&object));
        self.document.prunes
            && set == self.set.as_deref()
            && !self.document.declared.contains_key(&(kind, name.to_owned()))
    }

    /// Adds those of the commands that are not refused.
    fn attempt(&mut self, origin: &str, commands: &[Command]) {
        for command in commands.chunks(1) {
            if self.rehearse(command).is_ok() {
                self.plan.steps.push(Step { origin: origin.to_owned(), commands: command.to_vec() });
            }
        }
    }

    /// A refusal leaves the copy as it was.
    pub(super) fn rehearse(&mut self, commands: &[Command]) -> Result<(), Refusal> {
        self.after = self.state_after(commands)?.into();
        Ok(())
    }

    pub(super) fn state_after(&self, commands: &[Command]) -> Result<State, Refusal> {
        let mut state = State::clone(&self.after);
        for command in commands {
            state.rehearse(self.open.server.node(), self.open.principal(), command.clone())?;
        }
        Ok(state)
    }

    pub(super) fn say(&mut self, line: &str) {
        self.plan.report.extend([&escaped(line), "\n"]);
    }

    pub(super) fn warn(&mut self, warning: &str) {
        self.say(&format!("{WARNING_PREFIX}{warning}"));
    }

    /// Adds the losses of all steps, and the risks that they add.
    pub(super) fn report_losses(&mut self) {
        let (before, after, user) = (&*self.before, &*self.after, &self.open.caller.user);
        let mut seen = BTreeSet::new();
        let mut lines = Vec::new();
        for command in self.plan.steps.iter().flat_map(|step| &step.commands) {
            let write = Write { before, after, user, command, created: None, is_from_spec_file: true };
            let mut remarks = losses_of(&write);
            // The advice for a VM has all of its risks.
            if !matches!(command, Command::Vm { .. } | Command::Declare(Declaration::Vm { .. })) {
                remarks.extend(added_risks(&write, false));
            }
            // The advice for a hook already has this risk.
            remarks.retain(|remark| remark.name != "hook-without-secret");
            for remark in remarks {
                if seen.insert(remark.message.clone()) {
                    lines.push(remark_line(&remark));
                }
            }
        }
        lines.iter().for_each(|line| self.say(line));
    }

    /// Adds the commands to the plan if they change the line's object.
    fn run(&mut self, item: &Item<'_>, commands: &[Command]) -> Result<(), Refusal> {
        let Item { kind, line, .. } = item;
        if commands.is_empty() {
            return Ok(());
        }
        let set = self.document.set.as_ref().filter(|_| self.joins_set(kind, &line.name));
        if item.commands.is_unchanged && set.is_none() {
            return Ok(());
        }
        let mut commands = commands.to_vec();
        let old = self.after.clone();
        let member =
            |set: &String| Declaration::Member { set: set.clone(), kind: kind.table.entity, name: line.name.clone() };
        commands.extend(set.map(member).map(Command::Declare));
        self.rehearse(&commands).map_err(|refusal| line.refusal(refusal))?;
        if self.change_since(&old, kind, &line.name).is_some() {
            self.plan.steps.push(Step { origin: format!("line {}", line.number), commands });
        } else {
            self.after = old;
        }
        Ok(())
    }

    fn joins_set(&self, kind: &Kind, name: &str) -> bool {
        let is_new = (kind.table.find)(&self.after, name).is_none();
        // An object that has moved to this file must not be pruned by its earlier one.
        is_new || set_of(&self.after, kind, name).is_some_and(|set| Some(set) != self.set.as_deref())
    }

    /// The report's line, if the object has changed.
    fn change_since(&self, old: &State, kind: &Kind, name: &str) -> Option<String> {
        let words = |state: &State| {
            let set = set_of(state, kind, name).map(|set| format!("set={set} ")).unwrap_or_default();
            Some(set + &kind.attributes(state, name)?)
        };
        let Some(old) = words(old) else { return Some(format!("create {} {name}", kind.word())) };
        let changes = differences(self.docs.get(&kind.table.entity)?, &old, &words(&self.after)?);
        (!changes.is_empty()).then(|| format!("change {} {name}: {changes}", kind.word()))
    }

    pub(super) fn describe(&mut self, kind: &Kind, line: &Line, restart: Restart) {
        let name = line.name.as_str();
        let Some(text) = self.change_since(&self.before, kind, name) else { return };
        self.say(&text);
        // Only for a change: the text may be meant, and a warning makes `apply` ask.
        for warning in unexpanded::warnings(line.number, &line.attrs) {
            self.warn(&warning);
        }
        if let Some(other) = set_of(&self.before, kind, name)
            && self.set.as_deref().is_some_and(|own| own != other)
        {
            let kind = kind.word();
            self.warn(&format!("{kind} {name} belongs to the set {other}; for a second {kind}, choose another name"));
        }
        if let Some(image) =
            replaced_image(&self.before, &self.after, name).filter(|_| kind.table.entity == ObjectKind::Vm)
        {
            self.say(&format!("# vm {name} leaves its changes outside volumes behind; image={image} returns to them"));
        }
        if let Some(advice) = advice(&self.after, kind, name, restart) {
            self.say(&format!("# {} {name} {advice}", kind.word()));
        }
    }

    fn prune(&mut self, kind: &Kind) -> Result<(), Refusal> {
        let state = self.after.clone();
        for (id, name) in kind.objects(&state, &self.open.caller.user) {
            let Some(name) = name.filter(|name| self.is_dropped(kind.table.entity, name)) else { continue };
            if let Some(reason) = reason_to_keep(&state, kind, name) {
                self.say(&format!("# {} {name} stays, because {reason}", kind.word()));
                continue;
            }
            let origin = format!("delete {} {name}", kind.word());
            self.say(&format!("{origin}{}", loss(&state, kind, name)));
            let commands = Vec::from_iter((kind.table.delete)(&state, id));
            match self.rehearse(&commands) {
                Err(refusal) if !self.plan.is_applied => self.say(&format!("# {refusal}")),
                rehearsed => rehearsed.map_err(|refusal| refused_at(&origin, &refusal))?,
            }
            self.plan.deletions.get_or_insert_default().push(format!("{}/{id}", kind.table.name));
            self.plan.steps.push(Step { origin, commands });
        }
        Ok(())
    }
}

pub(super) fn remark_line(remark: &Remark) -> String {
    let prefix = if remark.is_loss { LOSS_PREFIX } else { NOTE_PREFIX };
    format!("{prefix}{}", remark.message)
}

fn reason_to_keep(state: &State, kind: &Kind, name: &str) -> Option<&'static str> {
    match kind.table.entity {
        ObjectKind::Vm => state.vms.named(name)?.spec.is_protected().then_some("it has protect=yes"),
        // A deleted VM keeps its address until its node has removed its files.
        ObjectKind::Pool => {
            (state.ipam.pool(name)?.leases().len() > 0).then_some("it has VMs; prune again when they are gone")
        }
        ObjectKind::Volume => Some("only 'blixard volume delete' deletes a volume"),
        ObjectKind::Hostdev => state.is_hostdev_wanted(name).then_some("a VM has it"),
        ObjectKind::Storage => {
            let disks = state.vms.iter().map(|vm| vm.volume.shared_storage());
            let mut disks = disks.chain(state.volumes.iter().map(|volume| volume.shared_storage.as_ref()));
            disks.any(|id| storage::name_of(id.map(AsRef::as_ref)) == name).then_some("it has disks")
        }
        ObjectKind::User => {
            let is_among = |users: &[String]| users.iter().any(|user| user == name);
            let mut vms = state.vms.iter().filter(|vm| vm.power.actual() != ActualState::Deleting);
            let is_named = vms.any(|vm| *vm.owner == *name || is_among(&vm.spec.users))
                || state.ipam.pools().any(|pool| is_among(pool.settings().users()))
                || state.hostdevs.iter().any(|hostdev| is_among(&hostdev.users))
                || state.volumes.iter().any(|volume| *volume.owner == *name)
                || state.hooks.iter().any(|hook| *hook.owner == *name);
            is_named.then_some("an owner= or a users= has that name; 'blixard user delete' revokes it now")
        }
        _ => None,
    }
}

/// What goes with a deleted object.
fn loss(state: &State, kind: &Kind, name: &str) -> String {
    match (kind.table.entity, state.vms.named(name)) {
        (ObjectKind::Vm, Some(vm)) if vm.spec.is_diskless() => format!(" of user {}", vm.owner),
        (ObjectKind::Vm, Some(vm)) => format!(" of user {}, with its disk and snapshots", vm.owner),
        (ObjectKind::User, _) => ", with their secrets and tokens".to_owned(),
        _ => String::new(),
    }
}

fn set_of<'s>(state: &'s State, kind: &Kind, name: &str) -> Option<&'s str> {
    state.set_of(&state.subject_named(kind.table.entity, name)?)
}

/// The container image that this VM no longer has.
fn replaced_image(before: &State, after: &State, name: &str) -> Option<String> {
    let old = before.vms.named(name)?;
    (old.boot.is_container() && old.spec.image != after.vms.named(name)?.spec.image).then(|| old.spec.image.clone())
}

pub(super) fn restart_advice(state: &State, vm: &Vm) -> Option<String> {
    let mut running = vm.effective_spec().clone();
    running.disk_bytes = vm.disk_to_grow().or(running.disk_bytes);
    let changes = running.pending_changes(&vm.spec, state.rules())?;
    Some(format!("needs a restart for {changes}"))
}

/// What the user has yet to do for a changed object.
fn advice(state: &State, kind: &Kind, name: &str, restart: Restart) -> Option<String> {
    match kind.table.entity {
        ObjectKind::Vm => {
            let vm = state.vms.named(name)?;
            // Until its update has ended, a VM also has the warnings about its pending settings.
            if restart == Restart::ByUpdate {
                return None;
            }
            let restart = restart_advice(state, vm);
            let orphan =
                state.users.named(&vm.owner).is_none().then(|| format!("belongs to '{}', who is not a user", vm.owner));
            let warning = warning_line(state, Object::Vm(vm)).map(|warning| format!("has a warning: {warning}"));
            [restart, orphan, warning].into_iter().flatten().reduce(|first, second| format!("{first}, and {second}"))
        }
        ObjectKind::Hook => {
            let hook = state.hooks.named(name)?;
            hook.spec.secret.as_ref().filter(|secret| state.secret_for(&hook.owner, secret).is_err())?;
            Some(format!("sends nothing until user '{}' has set the secret that secret= names", hook.owner))
        }
        _ => None,
    }
}
