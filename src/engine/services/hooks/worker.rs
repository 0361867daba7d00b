//! The worker of one hook. It sends one message at a time, in order, and commits its progress in the background, so a
//! delivery does not wait for the log. After a takeover, the uncommitted deliveries are repeated.

use super::client::HookClient;
use super::error::{LocalError, SendError};
use super::mail;
use super::payload::{self, SigningKey};
use super::retry::RetryState;
use super::sentence::Sentence;
use crate::secrets::{KeyStore, open_secret};
use blixard_engine::{Engine, EngineStopped, report};
use blixard_engine_state::hook::MAILTO;
use blixard_engine_state::hook::{Failure, FailureAction, Hook, HookVerb, Message};
use blixard_engine_state::{Command, HookId, SecretId, State};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

/// The most deliveries beyond the committed cursor, and so the most that a takeover repeats.
const UNCOMMITTED_MAX: u64 = 4_096;
/// The pause between two commits of the cursor, which bounds a busy hook's load on the log.
const COMMIT_INTERVAL: Duration = Duration::from_millis(50);

/// Whether this node is the one that sends. A leader that has lost its majority may already have a successor.
pub(super) fn is_sender(engine: &Engine) -> bool {
    engine.health().is_leading()
}

/// Sends until the hook is deleted or this node is no longer the sender. Fails if the engine has ended.
pub(super) async fn run(engine: &Engine, keys: &KeyStore, id: HookId) -> Result<(), EngineStopped> {
    let (progress, positions) = watch::channel(0);
    let worker = Worker { engine, keys, id, progress, session: Session::default() };
    let (ended, ()) = tokio::join!(worker.send_all(), commit_progress(engine, id, positions));
    ended
}

/// Ends after the worker, once its last position is committed.
async fn commit_progress(engine: &Engine, id: HookId, mut positions: watch::Receiver<u64>) {
    while positions.changed().await.is_ok() {
        let position = *positions.borrow_and_update();
        submit(engine, id, HookVerb::Delivered { position }).await;
        sleep(COMMIT_INTERVAL).await;
    }
}

async fn submit(engine: &Engine, hook: HookId, verb: HookVerb) {
    // The hook may have been deleted meanwhile.
    if let Err(refusal) = report(engine, &[Command::Hook { hook, verb }]).await {
        blixard_util::debug!(%hook, %refusal, "the report about a hook was refused");
    }
}

/// The hook's epoch, and the id and version of its secret if the owner may use that.
type SettingsVersion = (u64, Option<(SecretId, u64)>);

fn settings_version(state: &State, hook: &Hook) -> SettingsVersion {
    let secret = hook.spec.secret.as_ref().and_then(|name| state.secret_for(&hook.owner, name).ok());
    (hook.epoch, secret.map(|secret| (secret.id, secret.version)))
}

/// The part of a worker that is discarded when the user changes the hook or its secret.
#[derive(Default)]
struct Session {
    version: SettingsVersion,
    client: Option<HookClient>,
    retries: RetryState,
    not_before: Option<Instant>,
}

struct Worker<'a> {
    engine: &'a Engine,
    keys: &'a KeyStore,
    id: HookId,
    /// The position of the last message that this worker has delivered.
    progress: watch::Sender<u64>,
    session: Session,
}

impl Worker<'_> {
    async fn send_all(mut self) -> Result<(), EngineStopped> {
        let mut changes = self.engine.coalesced_changes();
        loop {
            changes.mark_seen();
            let state = self.engine.state();
            let Some(hook) = state.hooks.get(self.id).filter(|_| is_sender(self.engine)) else { return Ok(()) };
            let version = settings_version(&state, hook);
            if version != self.session.version {
                self.session = Session { version, ..Session::default() };
            }
            let cursor = hook.spool.cursor();
            let position = cursor.max(*self.progress.borrow()) + 1;
            let not_before = self.session.not_before.filter(|at| *at > Instant::now());
            let may_send = !hook.paused && not_before.is_none() && position - cursor <= UNCOMMITTED_MAX;
            if let Some(message) = hook.spool.get(position).filter(|_| may_send) {
                match self.send(&state, hook, message).await {
                    Ok(()) => {
                        (self.session.retries, self.session.not_before) = (RetryState::default(), None);
                        self.progress.send_replace(position);
                    }
                    Err(error) => self.fail(hook, position, &error).await,
                }
                continue;
            }
            drop(state);
            tokio::select! {
                changed = changes.changed() => changed?,
                () = sleep_until(not_before.unwrap_or_else(Instant::now)), if not_before.is_some() => {}
            }
        }
    }

    async fn send(&mut self, state: &State, hook: &Hook, message: &Message) -> Result<(), SendError> {
        let id = payload::message_id(hook.id, message);
        if let Some(recipients) = hook.spec.url.strip_prefix(MAILTO) {
            return mail::send(recipients, &id, &Sentence::of(state, hook, &message.content), hook.spec.timeout_ms)
                .await;
        }
        let client = match self.session.client.take() {
            Some(client) => client,
            None => new_client(self.keys, hook).await?,
        };
        let client = self.session.client.insert(client);
        client.post(&id, payload::Payload::of(state, hook, &id, message)?).await
    }

    async fn fail(&mut self, hook: &Hook, position: u64, error: &SendError) {
        let (action, not_before) = self.session.retries.record_failure(error, hook.spec.attempts, Instant::now());
        self.session.not_before = Some(not_before);
        let is_breaker_open = self.session.retries.is_breaker_open();
        let failure = Failure { position, error: error.to_string(), is_breaker_open };
        if action != FailureAction::Retry || hook.failure.as_ref() != Some(&failure) {
            submit(self.engine, self.id, HookVerb::Failed { epoch: hook.epoch, failure, action }).await;
        }
    }
}

/// Fails if the hook has a secret that cannot be used: its messages wait, and are never sent unsigned.
async fn new_client(keys: &KeyStore, hook: &Hook) -> Result<HookClient, LocalError> {
    let Some(name) = &hook.spec.secret else { return HookClient::new(&hook.spec, None).await };
    let value = open_secret(keys, &hook.owner, name).await.map_err(LocalError::OpenSecret)?;
    let key = SigningKey::parse(&value).ok_or_else(|| LocalError::MalformedKey { secret: name.clone() })?;
    HookClient::new(&hook.spec, Some(key)).await
}
