//! Random requests from several clients, against a model of one workspace.

use super::{Content, append, lock, prod, rollback, text, unlock, update};
use crate::cluster::Cluster;
use blixard::engine::state::tofu::{AcceptedChange, StateWrite, WorkspaceChanges};
use blixard::engine::state::{Reply, TofuVerb};
use blixard::text::Code;
use proptest::prelude::*;
use proptest::sample::select;

const LEASE_MS: u64 = 2_000;
const KEEP_VERSIONS: usize = 3;
const KEEP_AGE_MS: u64 = 5_000;

#[derive(Debug, Clone)]
enum Step {
    Lock(u8),
    Unlock(u8),
    Force,
    Accept(AcceptedChange),
    Write { lock: WriteLock, content: Content, is_split: bool },
    Rollback { is_expected: bool, content: Content },
    Delete,
    Wait(u64),
}

#[derive(Debug, Clone, Copy)]
enum WriteLock {
    None,
    /// The holder's id, if there is a holder.
    Held,
    Id(u8),
}

struct ModelVersion {
    content: Content,
    lock: Option<u8>,
    replaced_ms: Option<u64>,
}

#[derive(Default)]
struct Model {
    now_ms: u64,
    require_lock: bool,
    /// The id, the user and the last renewal.
    holder: Option<(u8, &'static str, u64)>,
    released: Vec<u8>,
    broken: Vec<u8>,
    accepted: Vec<AcceptedChange>,
    versions: Vec<ModelVersion>,
    written: u64,
}

fn changed(is_changed: bool) -> Result<Reply, Code> {
    Ok(if is_changed { Reply::Done } else { Reply::Unchanged })
}

impl Model {
    fn current(&self) -> Option<Content> {
        self.versions.last().filter(|last| last.replaced_ms.is_none()).map(|last| last.content)
    }

    fn holder_id(&self) -> Option<u8> {
        self.holder.map(|(id, ..)| id)
    }

    fn lock(&mut self, id: u8, by: &'static str) -> Result<Reply, Code> {
        let is_retry = self.holder.is_some_and(|(held, user, _)| (held, user) == (id, by));
        if !is_retry {
            if self.holder.is_some_and(|(held, _, renewed)| held == id || self.now_ms < renewed + LEASE_MS) {
                return Err(Code::Busy);
            }
            if self.released.contains(&id) || self.broken.contains(&id) {
                return Err(Code::Stale);
            }
            self.force();
        }
        self.holder = Some((id, by, self.now_ms));
        changed(!is_retry)
    }

    fn unlock(&mut self, id: u8) -> Result<Reply, Code> {
        if self.holder.take_if(|(held, ..)| *held == id).is_some() {
            self.released.push(id);
            return changed(true);
        }
        if self.holder.is_none() || self.released.contains(&id) { changed(false) } else { Err(Code::Stale) }
    }

    fn force(&mut self) -> bool {
        self.broken.extend(self.holder_id());
        self.holder.take().is_some()
    }

    fn write(&mut self, by: &'static str, lock: Option<u8>, content: Content) -> Result<Reply, Code> {
        let is_same = self.current() == Some(content);
        match (self.holder, lock) {
            (Some(_), None) => return Err(Code::Busy),
            (None, None) if self.require_lock => return Err(Code::Busy),
            (Some((held, user, _)), Some(id)) if (held, user) != (id, by) => return Err(Code::Stale),
            (None, Some(_)) if !is_same => return Err(Code::Stale),
            _ => {}
        }
        let needed = match self.current() {
            Some((lineage, ..)) if lineage != content.0 => Some(AcceptedChange::Lineage),
            Some((_, serial, _)) if serial >= content.1 => Some(AcceptedChange::Serial),
            _ => None,
        };
        let is_repeated = lock.is_some() && self.versions.iter().any(|old| (old.lock, old.content) == (lock, content));
        if !is_same && (is_repeated || needed.is_some_and(|change| !self.accepted.contains(&change))) {
            return Err(Code::Stale);
        }
        self.holder = self.holder.map(|(id, user, _)| (id, user, self.now_ms));
        Ok(if is_same { Reply::Unchanged } else { self.add(lock, content) })
    }

    fn add(&mut self, lock: Option<u8>, content: Content) -> Reply {
        self.delete();
        self.versions.push(ModelVersion { content, lock, replaced_ms: None });
        self.versions.drain(..self.versions.len().saturating_sub(KEEP_VERSIONS));
        self.accepted.clear();
        self.written += 1;
        Reply::Created(self.written)
    }

    fn delete(&mut self) -> bool {
        let current = self.versions.last_mut().filter(|last| last.replaced_ms.is_none());
        current.map(|current| current.replaced_ms = Some(self.now_ms)).is_some()
    }
}

/// Runs a step on both, and returns the verb that remains to be submitted, with the model's outcome.
fn run(
    cluster: &mut Cluster,
    model: &mut Model,
    by: &'static str,
    step: Step,
) -> Option<(TofuVerb, Result<Reply, Code>)> {
    Some(match step {
        Step::Lock(id) => (lock(&id.to_string()), model.lock(id, by)),
        Step::Unlock(id) => (unlock(&id.to_string()), model.unlock(id)),
        Step::Force => (TofuVerb::ForceUnlock, changed(model.force())),
        Step::Accept(change) => {
            let outcome = changed(!model.accepted.contains(&change));
            model.accepted.push(change);
            (TofuVerb::Accept(change), outcome)
        }
        Step::Write { lock, content, is_split } => {
            let lock = match lock {
                WriteLock::None => None,
                WriteLock::Held => model.holder_id(),
                WriteLock::Id(id) => Some(id),
            };
            let mut write = update(lock.map(|id| id.to_string()).as_deref(), content);
            if is_split {
                cluster.run(&[TofuVerb::Abort { upload: 1 }, append(1, 0, content.0)]);
                write = StateWrite { upload: 1, parts: 2, last_part: write.last_part.slice(1..), ..write };
            }
            (TofuVerb::Write(Box::new(write)), model.write(by, lock, content))
        }
        Step::Rollback { is_expected, content } => {
            let replaces = if is_expected { model.current().map(|_| model.written) } else { Some(0) };
            let outcome = match model.holder {
                Some(_) => Err(Code::Busy),
                None if model.require_lock => Err(Code::Busy),
                None if model.current() == Some(content) => Ok(Reply::Unchanged),
                None if is_expected => Ok(model.add(None, content)),
                None => Err(Code::Stale),
            };
            (rollback(1, replaces, content), outcome)
        }
        Step::Delete if model.holder.is_some() || model.require_lock => (TofuVerb::DeleteState, Err(Code::Busy)),
        Step::Delete => (TofuVerb::DeleteState, changed(model.delete())),
        Step::Wait(ms) => {
            cluster.pass_ms(ms);
            model.now_ms += ms;
            model.versions.retain(|old| old.replaced_ms.is_none_or(|replaced| model.now_ms < replaced + KEEP_AGE_MS));
            return None;
        }
    })
}

fn steps() -> impl Strategy<Value = Step> {
    let content = || (select(vec!["a", "a", "a", "b"]), 0_u64..6, select(vec!['x', 'y']));
    let id = || 0_u8..8;
    let lock = prop_oneof![1 => Just(WriteLock::None), 4 => Just(WriteLock::Held), 1 => id().prop_map(WriteLock::Id)];
    prop_oneof![
        4 => id().prop_map(Step::Lock),
        3 => id().prop_map(Step::Unlock),
        1 => Just(Step::Force),
        2 => select(AcceptedChange::ALL).prop_map(Step::Accept),
        8 => (lock, content(), any::<bool>()).prop_map(|(lock, content, is_split)| Step::Write { lock, content, is_split }),
        1 => (any::<bool>(), content()).prop_map(|(is_expected, content)| Step::Rollback { is_expected, content }),
        1 => Just(Step::Delete),
        2 => (1_u64..4).prop_map(|seconds| Step::Wait(seconds * 1_000)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_workspace_behaves_like_its_model(
        require_lock in any::<bool>(),
        steps in prop::collection::vec((select(vec!["ann", "ann", "ann", "bob"]), steps()), 1..60),
    ) {
        let mut cluster = prod(WorkspaceChanges {
            users: None,
            protect: None,
            require_lock: Some(require_lock),
            lock_lease_ms: Some(LEASE_MS),
            keep_versions: Some(KEEP_VERSIONS as u32),
            keep_age_ms: Some(KEEP_AGE_MS),
        });
        let mut model = Model { require_lock, ..Model::default() };
        for (by, step) in steps {
            if let Some((verb, expected)) = run(&mut cluster, &mut model, by, step) {
                prop_assert_eq!(cluster.tofu(by, verb), expected);
            }
            let states: Vec<String> = model.versions.iter().map(|version| text(version.content)).collect();
            prop_assert_eq!(cluster.stored_states(), states);
            prop_assert_eq!(cluster.prod().versions.current().is_some(), model.current().is_some());
            prop_assert_eq!(cluster.lock_id().map(str::to_owned), model.holder_id().map(|id| id.to_string()));
        }
    }
}
