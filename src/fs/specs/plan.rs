//! Plans a spec file by running its commands on a copy of the state.
//!
//! So the state machine makes every check, and a difference is whatever changes an object's canonical form.

use super::document::Document;
use super::kinds::{KINDS, Kind};
use super::line::{Line, refused_at};
use crate::core::handles::OpenContext;
use blixard_engine_state::{ActualState, Command, Declaration, ObjectKind, State};
use blixard_text::attrs::{parse_words, quote};
use blixard_text::{Attr, Refusal, escaped};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

#[derive(Default)]
pub(super) struct Plan {
    pub(super) steps: Vec<Step>,
    /// A line that starts with `create`, `change` or `delete` for each difference, and comments.
    pub(super) report: String,
    /// The paths of the objects to prune; None without `prune=yes`.
    pub(super) deletions: Option<Vec<String>>,
    pub(super) is_applied: bool,
}

/// Commands that must take effect together.
pub(super) struct Step {
    /// What an error names.
    pub(super) origin: String,
    pub(super) commands: Vec<Command>,
}

struct Planner<'a> {
    open: &'a OpenContext,
    document: &'a Document,
    /// The full name of the document's set.
    set: Option<String>,
    before: Arc<State>,
    after: Arc<State>,
    plan: Plan,
}

impl Plan {
    pub(super) fn new(open: &OpenContext, document: &Document) -> Result<Plan, Refusal> {
        let before = open.server.engine().state();
        let set = document.set.as_ref().map(|set| before.full_set_name(&open.caller.user, set));
        let plan =
            Plan { is_applied: document.is_applied, deletions: document.prunes.then(Vec::new), ..Plan::default() };
        let mut planner = Planner { open, document, set, after: before.clone(), before, plan };
        let lines = KINDS.iter().flat_map(|kind| document.lines.iter().filter(|(other, _)| other.word == kind.word));
        let mut queue = VecDeque::from_iter(lines.map(|(kind, line)| (*kind, line, true)));
        let mut deferred = Vec::new();
        while let Some((kind, line, is_first_try)) = queue.pop_front() {
            let commands =
                (kind.commands)(&open.request(&planner.after), line).map_err(|refusal| line.refusal(refusal))?;
            match planner.run(kind, line, commands.first) {
                // A later line may free the port or the quota that it needs.
                Err(_) if is_first_try => queue.push_back((kind, line, false)),
                has_changed => deferred.push((kind, line, has_changed?, commands.last)),
            }
        }
        let mut other_sets = BTreeSet::new();
        for (kind, line, has_changed, last) in deferred {
            if planner.run(kind, line, last)? || has_changed {
                planner.describe(kind, &line.name);
            }
            if planner.set.is_none() {
                other_sets.extend(set_of(&planner.after, kind, &line.name).map(str::to_owned));
            }
        }
        for set in other_sets {
            planner.say(&format!("# the set {set} can still prune objects of this file; a 'set' line takes them over"));
        }
        if document.prunes {
            KINDS.iter().rev().try_for_each(|kind| planner.prune(kind))?;
        }
        Ok(planner.plan)
    }
}

impl Planner<'_> {
    /// A refusal leaves the copy as it was.
    fn rehearse(&mut self, commands: &[Command]) -> Result<(), Refusal> {
        let mut state = State::clone(&self.after);
        for command in commands {
            state.rehearse(self.open.server.node(), self.open.principal(), command.clone())?;
        }
        self.after = state.into();
        Ok(())
    }

    fn say(&mut self, line: &str) {
        self.plan.report.extend([&escaped(line), "\n"]);
    }

    /// Adds the commands to the plan if they change the line's object, and returns whether they do.
    fn run(&mut self, kind: &Kind, line: &Line, mut commands: Vec<Command>) -> Result<bool, Refusal> {
        if commands.is_empty() {
            return Ok(false);
        }
        let old = kind.attributes(&self.after, &line.name);
        // An object that has moved to this file must not be pruned by its earlier one.
        let joins =
            old.is_none() || set_of(&self.after, kind, &line.name).is_some_and(|set| Some(set) != self.set.as_deref());
        let set = self.document.set.as_ref().filter(|_| joins);
        let member =
            |set: &String| Declaration::Member { set: set.clone(), kind: kind.table.entity, name: line.name.clone() };
        commands.extend(set.map(member).map(Command::Declare));
        self.rehearse(&commands).map_err(|refusal| line.refusal(refusal))?;
        let has_changed = set.is_some() || old != kind.attributes(&self.after, &line.name);
        if has_changed {
            self.plan.steps.push(Step { origin: format!("line {}", line.number), commands });
        }
        Ok(has_changed)
    }

    fn describe(&mut self, kind: &Kind, name: &str) {
        let words = |state: &State| {
            let set = set_of(state, kind, name).map(|set| format!(" set={set}")).unwrap_or_default();
            parse_words(&(kind.attributes(state, name)? + &set)).ok()
        };
        let text = match words(&self.before).zip(words(&self.after)) {
            Some((old, new)) => format!("change {} {name}: {}", kind.word, differences(&old, &new)),
            None => format!("create {} {name}", kind.word),
        };
        self.say(&text);
        if let Some(image) =
            replaced_image(&self.before, &self.after, name).filter(|_| kind.table.entity == ObjectKind::Vm)
        {
            self.say(&format!("# vm {name} leaves its changes outside volumes behind; image={image} returns to them"));
        }
        if let Some(advice) = advice(&self.after, kind, name) {
            self.say(&format!("# {} {name} {advice}", kind.word));
        }
    }

    fn prune(&mut self, kind: &Kind) -> Result<(), Refusal> {
        let state = self.after.clone();
        for (id, name) in kind.objects(&state, &self.open.caller.user) {
            let Some(name) = name.filter(|name| set_of(&state, kind, name) == self.set.as_deref()) else { continue };
            if self.document.declared.contains_key(&(kind.table.entity, name.to_owned())) {
                continue;
            }
            if let Some(reason) = reason_to_keep(&state, kind, name) {
                self.say(&format!("# {} {name} stays, because {reason}", kind.word));
                continue;
            }
            let origin = format!("delete {} {name}", kind.word);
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

fn reason_to_keep(state: &State, kind: &Kind, name: &str) -> Option<&'static str> {
    match kind.table.entity {
        ObjectKind::Vm => state.vms.named(name)?.spec.is_protected().then_some("it has protect=yes"),
        // A deleted VM keeps its address until its node has removed its files.
        ObjectKind::Pool => {
            (state.ipam.pool(name)?.leases().len() > 0).then_some("it has VMs; prune again when they are gone")
        }
        ObjectKind::User => {
            let is_among = |users: &[String]| users.iter().any(|user| user == name);
            let mut vms = state.vms.iter().filter(|vm| vm.actual != ActualState::Deleting);
            let is_named = vms.any(|vm| *vm.owner == *name || is_among(&vm.spec.users))
                || state.ipam.pools().any(|pool| is_among(pool.settings().users()))
                || state.hooks.iter().any(|hook| *hook.owner == *name);
            is_named.then_some("an owner= or a users= has that name; 'blixard user delete' revokes it now")
        }
        _ => None,
    }
}

/// What goes with a deleted object.
fn loss(state: &State, kind: &Kind, name: &str) -> String {
    match (kind.table.entity, state.vms.named(name)) {
        (ObjectKind::Vm, Some(vm)) if vm.is_diskless() => format!(" of user {}", vm.owner),
        (ObjectKind::Vm, Some(vm)) => format!(" of user {}, with its disk and snapshots", vm.owner),
        (ObjectKind::User, _) => ", with their secrets and tokens".to_owned(),
        _ => String::new(),
    }
}

fn set_of<'s>(state: &'s State, kind: &Kind, name: &str) -> Option<&'s str> {
    state.set_of(&state.subject_named(kind.table.entity, name)?)
}

/// Such as `memory 1G -> 2G, tags (none) -> prod`.
fn differences(old: &[Attr], new: &[Attr]) -> String {
    let values = |attrs: &[Attr], key: &str| {
        let values = Vec::from_iter(
            attrs.iter().filter(|attr| attr.key == key).flat_map(|attr| &attr.value).map(|value| quote(value)),
        );
        if values.is_empty() { "(none)".to_owned() } else { values.join(" ") }
    };
    let keys = BTreeSet::from_iter(old.iter().chain(new).map(|attr| attr.key.as_str()));
    let changed = keys.into_iter().filter(|key| values(old, key) != values(new, key)).map(|key| match key {
        // It may hold a token, and reports end up in the logs of CI.
        "url" | "env" => key.to_owned(),
        _ => format!("{key} {} -> {}", values(old, key), values(new, key)),
    });
    Vec::from_iter(changed).join(", ")
}

/// The container image that this VM no longer has.
fn replaced_image(before: &State, after: &State, name: &str) -> Option<String> {
    let old = before.vms.named(name)?;
    (old.is_container() && old.spec.image != after.vms.named(name)?.spec.image).then(|| old.spec.image.clone())
}

/// What the user has yet to do for a changed object.
fn advice(state: &State, kind: &Kind, name: &str) -> Option<String> {
    match kind.table.entity {
        ObjectKind::Vm => {
            let vm = state.vms.named(name)?;
            let mut running = vm.effective_spec().clone();
            running.disk_bytes = vm.disk_to_grow().or(running.disk_bytes);
            let restart = running
                .pending_changes(&vm.spec, state.rules())
                .map(|changes| format!("needs a restart for {changes}"));
            let orphan =
                state.users.named(&vm.owner).is_none().then(|| format!("belongs to '{}', who is not a user", vm.owner));
            let warning = crate::vms::warning::of(state, vm).map(|warning| format!("has a warning: {warning}"));
            [restart, orphan, warning].into_iter().flatten().reduce(|first, second| format!("{first}, and {second}"))
        }
        ObjectKind::Hook => {
            let hook = state.hooks.named(name)?;
            let secret = hook.spec.secret.as_ref().filter(|secret| state.secret_for(&hook.owner, secret).is_err())?;
            Some(format!("sends nothing until user '{}' has set the secret '{secret}'", hook.owner))
        }
        _ => None,
    }
}
