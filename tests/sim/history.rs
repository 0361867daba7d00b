//! What the clients did, and what they were told.

use crate::linear::{OPERATIONS_MAX, Operation, OperationKind, is_linearizable};
use crate::reference::Effect;
use blixard::text::{Code, Refusal};
use std::collections::BTreeMap;

/// What a client was told of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientOutcome {
    /// It took effect.
    Done,
    /// It was so already, or it was asked for before.
    Unchanged,
    /// It took no effect and never will.
    Refused,
    /// Nothing that is certain, or nothing at all.
    Unknown,
}

impl ClientOutcome {
    /// What the answer to a write says of it; `on_success`: what an Ok means.
    pub fn from_response(response: &Result<(), Refusal>, on_success: ClientOutcome) -> ClientOutcome {
        match response {
            Ok(()) => on_success,
            Err(refusal) if refusal.code == Code::TimedOut => ClientOutcome::Unknown,
            Err(_) => ClientOutcome::Refused,
        }
    }
}

#[derive(Debug)]
struct Submitted {
    description: String,
    /// It may be written again with its key.
    keyed: bool,
    outcome: ClientOutcome,
}

/// See the module.
#[derive(Default)]
pub struct History {
    clock: u64,
    registers: BTreeMap<u64, Vec<Operation>>,
    /// (value, version) that each register began with.
    initial: BTreeMap<u64, (u64, u64)>,
    commands: BTreeMap<u64, Submitted>,
    last_token: u64,
    /// Commands with keys: each token and line of `vms/new`.
    pub resubmittable: Vec<(u64, String)>,
    /// Writes that were answered.
    pub answered: u64,
    pub reads: u64,
}

/// Where an operation's end is to be noted.
pub type OperationId = (u64, usize);

impl History {
    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// A number that no other command has.
    pub fn next_token(&mut self) -> u64 {
        self.last_token += 1;
        self.last_token
    }

    /// An object is used as a register from now on.
    pub fn add_register(&mut self, register: u64, value: u64, version: u64) {
        self.initial.insert(register, (value, version));
    }

    pub fn registers(&self) -> Vec<u64> {
        self.initial.keys().copied().collect()
    }

    /// Is there room for more of this register's history?
    pub fn has_capacity(&self, register: u64) -> bool {
        self.registers.get(&register).is_none_or(|history| history.len() < OPERATIONS_MAX)
    }

    /// An operation on a register begins.
    pub fn call(&mut self, register: u64, kind: OperationKind) -> OperationId {
        let called = self.tick();
        let history = self.registers.entry(register).or_default();
        history.push(Operation { called, returned: None, kind });
        (register, history.len() - 1)
    }

    /// It ended, and this is what it was; None: it did nothing, and never will.
    pub fn returned(&mut self, (register, index): OperationId, kind: Option<OperationKind>) {
        let now = self.tick();
        if let Some(operation) = self.registers.get_mut(&register).and_then(|history| history.get_mut(index)) {
            match kind {
                Some(kind) => (operation.kind, operation.returned) = (kind, Some(now)),
                // A swap that is known not to have been done and may always be: no demand on the order.
                None => {
                    (operation.kind, operation.called) =
                        (OperationKind::Swap { version: u64::MAX, value: 0, done: None }, now)
                }
            }
        }
    }

    /// A command is written.
    pub fn submit(&mut self, token: u64, description: String, keyed: bool) {
        self.commands.entry(token).or_insert(Submitted { description, keyed, outcome: ClientOutcome::Unknown });
    }

    /// What its writer was told. Of one that was written again with its key, that it was done counts most.
    pub fn record_outcome(&mut self, token: u64, outcome: ClientOutcome) {
        self.answered += u64::from(outcome != ClientOutcome::Unknown);
        if let Some(command) = self.commands.get_mut(&token)
            && !(command.keyed && matches!(command.outcome, ClientOutcome::Done | ClientOutcome::Unchanged))
        {
            command.outcome = outcome;
        }
    }

    /// What was said and what has happened must be the same; one sentence each for what is not.
    pub fn check(&self, effects: &BTreeMap<u64, Effect>) -> Vec<String> {
        let mut violations = Vec::new();
        let none = Effect::default();
        for (token, Submitted { description, keyed, outcome }) in &self.commands {
            let effect = effects.get(token).unwrap_or(&none);
            let times = if *keyed { effect.created.len() } else { effect.entries.len() };
            if times > 1 {
                violations.push(format!("'{description}' took effect {times} times: {effect:?}"));
            }
            match outcome {
                ClientOutcome::Done if effect.entries.is_empty() => {
                    violations.push(format!("'{description}' was acknowledged and is lost"))
                }
                ClientOutcome::Refused if !effect.entries.is_empty() && !keyed => {
                    violations.push(format!("'{description}' was refused and took effect: {effect:?}"));
                }
                _ => {}
            }
        }
        for (register, history) in &self.registers {
            let initial = self.initial.get(register).copied().unwrap_or_default();
            if !is_linearizable(initial, history) {
                violations.push(format!("the history of register {register} is not linearizable: {history:?}"));
            }
        }
        violations
    }
}
