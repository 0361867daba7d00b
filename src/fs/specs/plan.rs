//! Plans a spec file by running its commands on a copy of the state.
//!
//! So the state machine makes every check, and a difference is whatever changes an object's canonical form.

use super::document::{Document, Line, refused_at};
use super::kinds::{KINDS, Kind};
use crate::core::handles::OpenContext;
use blixard_engine_state::{Command, Declaration, ObjectKind, State, VmId};
use blixard_text::attrs::{parse_words, quote};
use blixard_text::{Attr, Refusal, escaped};
use std::collections::BTreeSet;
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
        let mut deferred = Vec::new();
        for line in KINDS.iter().flat_map(|kind| document.lines.iter().filter(|line| line.kind.word == kind.word)) {
            let commands =
                (line.kind.commands)(&open.request(&planner.after), line).map_err(|refusal| line.refusal(refusal))?;
            deferred.push((line, planner.run(line, commands.first)?, commands.last));
        }
        for (line, has_changed, last) in deferred {
            if planner.run(line, last)? || has_changed {
                planner.describe(line);
            }
        }
        if document.prunes {
            KINDS.iter().rev().try_for_each(|kind| planner.prune(kind))?;
        }
        Ok(planner.plan)
    }
}

impl Planner<'_> {
    fn rehearse(&mut self, command: &Command) -> Result<(), Refusal> {
        Arc::make_mut(&mut self.after).rehearse(self.open.server.node(), self.open.principal(), command.clone())
    }

    fn say(&mut self, line: &str) {
        self.plan.report.extend([&escaped(line), "\n"]);
    }

    /// Adds the commands to the plan if they change the line's object, and returns whether they do.
    fn run(&mut self, line: &Line, mut commands: Vec<Command>) -> Result<bool, Refusal> {
        if commands.is_empty() {
            return Ok(false);
        }
        let old = line.kind.attributes(&self.after, &line.name);
        // An object that has moved to this file must not be pruned by its earlier one.
        let joins = old.is_none()
            || set_of(&self.after, line.kind, &line.name).is_some_and(|set| Some(set) != self.set.as_deref());
        let set = self.document.set.as_ref().filter(|_| joins);
        let member = |set: &String| Declaration::Member {
            set: set.clone(),
            kind: line.kind.table.entity,
            name: line.name.clone(),
        };
        commands.extend(set.map(member).map(Command::Declare));
        commands.iter().try_for_each(|command| self.rehearse(command)).map_err(|refusal| line.refusal(refusal))?;
        let has_changed = set.is_some() || old != line.kind.attributes(&self.after, &line.name);
        if has_changed {
            self.plan.steps.push(Step { origin: format!("line {}", line.number), commands });
        }
        Ok(has_changed)
    }

    fn describe(&mut self, Line { kind, name, .. }: &Line) {
        let words = |state: &State| {
            let set = set_of(state, kind, name).map(|set| format!(" set={set}")).unwrap_or_default();
            parse_words(&(kind.attributes(state, name)? + &set)).ok()
        };
        let text = match words(&self.before).zip(words(&self.after)) {
            Some((old, new)) => format!("change {} {name}: {}", kind.word, differences(&old, &new)),
            None => format!("create {} {name}", kind.word),
        };
        self.say(&text);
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
            let vm = state.vms.get(VmId(id)).filter(|_| kind.table.entity == ObjectKind::Vm);
            if vm.is_some_and(|vm| vm.spec.is_protected()) {
                self.say(&format!("# vm {name} stays, because it has protect=yes"));
                continue;
            }
            // A deleted VM keeps its address until its node has removed its files.
            let pool = state.ipam.pool(name).filter(|_| kind.table.entity == ObjectKind::Pool);
            if pool.is_some_and(|pool| pool.leases().len() > 0) {
                self.say(&format!("# pool {name} stays, because it has VMs; prune again when they are gone"));
                continue;
            }
            let origin = format!("delete {} {name}", kind.word);
            let commands = Vec::from_iter((kind.table.delete)(&state, id));
            commands
                .iter()
                .try_for_each(|command| self.rehearse(command))
                .map_err(|refusal| refused_at(&origin, &refusal))?;
            let data = if vm.is_some_and(|vm| !vm.is_diskless()) { ", with its disk and snapshots" } else { "" };
            self.say(&format!("{origin}{data}"));
            self.plan.deletions.get_or_insert_default().push(format!("{}/{id}", kind.table.name));
            self.plan.steps.push(Step { origin, commands });
        }
        Ok(())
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
        "url" => key.to_owned(),
        _ => format!("{key} {} -> {}", values(old, key), values(new, key)),
    });
    Vec::from_iter(changed).join(", ")
}

/// What the user has yet to do for a changed object.
fn advice(state: &State, kind: &Kind, name: &str) -> Option<String> {
    match kind.table.entity {
        ObjectKind::Vm => {
            let vm = state.vms.named(name)?;
            let mut running = vm.effective_spec().clone();
            running.disk_bytes = vm.disk_to_grow().or(running.disk_bytes);
            let restart = running.pending_changes(&vm.spec).map(|changes| format!("needs a restart for {changes}"));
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
