//! The type of a row in the table of risks.

use crate::object::Object;
use crate::warning::Warning;
use blixard_engine_state::hook::Hook;
use blixard_engine_state::hostdev::Hostdev;
use blixard_engine_state::{Job, NamedVolume, ObjectKind, Plan, State, Vm};

pub struct Risk {
    /// Users accept a risk by this name, and alerts select it. It must never change.
    pub name: &'static str,
    /// When an object has it, for the reference.
    pub summary: &'static str,
    check: Check,
    inputs: Option<Inputs>,
}

/// The function of a rule, by the kind of its object. Every user who sees that object reads the result, so it must name
/// nothing that one of them may not see.
#[derive(Clone, Copy)]
pub(super) enum Check {
    Cluster(fn(&State) -> Option<Warning>),
    /// Its result is cached. It must not read the time, and its row must name the other objects that it
    /// [reads](Risk::reading).
    Vm(fn(&State, &Vm) -> Option<Warning>),
    Volume(fn(&State, &NamedVolume) -> Option<Warning>),
    Plan(fn(&State, &Plan) -> Option<Warning>),
    Hook(fn(&State, &Hook) -> Option<Warning>),
    Job(fn(&State, &Job) -> Option<Warning>),
    Hostdev(fn(&State, &Hostdev) -> Option<Warning>),
}

/// What a rule for VMs reads besides the VM.
#[derive(Clone, Copy)]
struct Inputs {
    kinds: &'static [ObjectKind],
    /// The rule is skipped for other VMs, so a change of those kinds leaves their cached status valid.
    concerns: fn(&Vm) -> bool,
}

pub(super) const fn risk(name: &'static str, check: Check, summary: &'static str) -> Risk {
    Risk { name, summary, check, inputs: None }
}

impl Risk {
    pub(super) const fn reading(self, kinds: &'static [ObjectKind], concerns: fn(&Vm) -> bool) -> Risk {
        Risk { inputs: Some(Inputs { kinds, concerns }), ..self }
    }

    /// The [kind](Object::kind) of object that can have it.
    pub fn kind(&self) -> &'static str {
        match self.check {
            Check::Cluster(_) => "cluster",
            Check::Vm(_) => "vm",
            Check::Volume(_) => "volume",
            Check::Plan(_) => "plan",
            Check::Hook(_) => "hook",
            Check::Job(_) => "job",
            Check::Hostdev(_) => "hostdev",
        }
    }

    pub(super) fn find(&self, state: &State, object: Object<'_>) -> Option<Warning> {
        match (self.check, object) {
            (Check::Cluster(check), Object::Cluster) => check(state),
            (Check::Vm(check), Object::Vm(vm)) if self.concerns(vm) => check(state, vm),
            (Check::Volume(check), Object::Volume(volume)) => check(state, volume),
            (Check::Plan(check), Object::Plan(plan)) => check(state, plan),
            (Check::Hook(check), Object::Hook(hook)) => check(state, hook),
            (Check::Job(check), Object::Job(job)) => check(state, job),
            (Check::Hostdev(check), Object::Hostdev(hostdev)) => check(state, hostdev),
            _ => None,
        }
    }

    fn concerns(&self, vm: &Vm) -> bool {
        match self.inputs {
            Some(inputs) => (inputs.concerns)(vm),
            None => true,
        }
    }

    /// The last entry that changed another object which this rule reads for the VM; 0 if it reads none.
    pub(super) fn inputs_changed_seq(&self, state: &State, vm: &Vm) -> u64 {
        let Some(inputs) = self.inputs else { return 0 };
        if !(inputs.concerns)(vm) {
            return 0;
        }
        inputs.kinds.iter().map(|kind| state.directory(*kind).objects.seq).max().unwrap_or(0)
    }
}
