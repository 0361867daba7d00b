//! The table of this node's saves and restores with `background=yes`, which outlast their clients.

use crate::core::server::{Extension, Server};
use blixard_engine::local::backup_job::{Action, Phase, Progress};
use blixard_engine_state::{AccessTarget, Permission, Plan, State, UserId, VmId};
use blixard_text::{Message, Refusal, kv::KeyValues, message, time::rfc3339};
use blixard_util::atomic_file;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// Each has a process, and they share the directories' bandwidth.
const RUNNING_MAX: usize = 8;
const RUNNING_PER_USER_MAX: usize = 4;
/// The whole table is written at the start and the end of each request.
const KEPT_MAX: usize = 100;

pub struct BackgroundRequests {
    /// Oldest first.
    records: Mutex<Vec<Record>>,
    /// Locked during a write, so that an older table cannot replace a newer one.
    file: Mutex<PathBuf>,
    accepted: mpsc::Sender<BackgroundRequest>,
}

/// The work for the node's runner.
pub struct BackgroundRequest {
    pub id: u64,
    pub plan: Plan,
    pub user: String,
    pub action: Action,
    /// The VM to stop for a restore, and to start afterwards.
    pub restart: Option<VmId>,
    pub cancel: CancellationToken,
}

#[derive(Serialize, Deserialize)]
struct Record {
    id: u64,
    plan_key: String,
    user: String,
    /// A name can pass to another user.
    user_id: Option<UserId>,
    subject: Subject,
    started_ms: u64,
    ended_ms: Option<u64>,
    progress: Progress,
    /// The output of its process, or the reason for its failure.
    outcome: Option<Result<String, String>>,
    #[serde(skip)]
    restart: Option<VmId>,
    #[serde(skip)]
    cancel: CancellationToken,
}

#[derive(Serialize, Deserialize)]
enum Subject {
    Save { vm: VmId },
    Restore { backup: String },
}

/// Empty in a tree without a runner.
#[derive(Default)]
pub(crate) struct Connection(OnceLock<Arc<BackgroundRequests>>);

impl Extension for Connection {}

impl BackgroundRequests {
    /// Reads the table that the daemon's last run has left. A damaged file loses only old outcomes.
    pub fn open(file: PathBuf) -> (BackgroundRequests, mpsc::Receiver<BackgroundRequest>) {
        let bytes = std::fs::read(&file).unwrap_or_default();
        let mut records: Vec<Record> = serde_json::from_slice(&bytes).unwrap_or_default();
        for record in &mut records {
            record.outcome.get_or_insert_with(|| Err("its node was restarted; repeat the request".to_owned()));
        }
        let (accepted, receiver) = mpsc::channel(RUNNING_MAX);
        (BackgroundRequests { records: Mutex::new(records), file: Mutex::new(file), accepted }, receiver)
    }

    /// Lets the tree's files use this table. Only the first call has an effect.
    pub fn connect(self: &Arc<Self>, server: &Server) -> Result<(), Refusal> {
        server.extension::<Connection>()?.0.get_or_init(|| self.clone());
        Ok(())
    }

    pub(super) fn of(server: &Server) -> Option<Arc<BackgroundRequests>> {
        server.extension::<Connection>().ok()?.0.get().cloned()
    }

    /// Blocks until the table is on the disk.
    pub fn save(&self) -> io::Result<()> {
        let file = self.file.lock();
        let bytes = serde_json::to_vec(&*self.records.lock())?;
        atomic_file::replace(&file, 0o600, &bytes)
    }

    /// Returns the request's number.
    pub(super) fn start(
        &self,
        state: &State,
        plan: &Plan,
        user: &str,
        action: Action,
        restart: Option<VmId>,
    ) -> Result<u64, Refusal> {
        let subject = match &action {
            Action::Save { vm, .. } => Subject::Save { vm: *vm },
            Action::Restore { backup, .. } => Subject::Restore { backup: backup.clone() },
            _ => return Err(Refusal::invalid("invalid request: only a save or a restore runs in the background")),
        };
        let mut records = self.records.lock();
        let running = Vec::from_iter(records.iter().filter(|record| record.outcome.is_none()));
        if restart.is_some() && running.iter().any(|record| record.restart == restart) {
            return Err(Refusal::busy("busy: another request is restoring this VM; wait for its end"));
        }
        let running_for_user = running.iter().filter(|record| record.user == user).count();
        if running.len() >= RUNNING_MAX || running_for_user >= RUNNING_PER_USER_MAX {
            return Err(too_many());
        }
        let slot = self.accepted.try_reserve().map_err(|_| too_many())?;
        let id = records.last().map_or(1, |newest| newest.id + 1);
        if records.len() >= KEPT_MAX
            && let Some(oldest) = next_to_evict(&records)
        {
            records.remove(oldest);
        }
        let cancel = CancellationToken::new();
        records.push(Record {
            id,
            plan_key: plan.key(),
            user: user.to_owned(),
            user_id: state.users.named(user).map(|user| user.id),
            subject,
            started_ms: now_ms(),
            ended_ms: None,
            progress: Progress { phase: Phase::Preparing, done_bytes: 0, total_bytes: 0 },
            outcome: None,
            restart,
            cancel: cancel.clone(),
        });
        slot.send(BackgroundRequest { id, plan: plan.clone(), user: user.to_owned(), action, restart, cancel });
        Ok(id)
    }

    pub fn advance(&self, id: u64, progress: Progress) {
        if let Some(record) = self.records.lock().iter_mut().find(|record| record.id == id) {
            record.progress = progress;
        }
    }

    /// The first outcome holds.
    pub fn end(&self, id: u64, outcome: Result<String, String>) {
        if let Some(record) = self.records.lock().iter_mut().find(|record| record.id == id && record.outcome.is_none())
        {
            record.ended_ms = Some(now_ms());
            record.outcome = Some(outcome);
        }
    }

    pub(super) fn cancel(&self, state: &State, plan: &Plan, user: &str, id: u64) -> Result<(), Refusal> {
        let records = self.records.lock();
        let Some(record) = records.iter().find(|record| record.id == id && record.is_visible(state, plan, user)) else {
            return Err(Refusal::not_found(message!(
                "request {id} was not found: see ",
                Message::read(format!("backups/{}/requests", plan.name))
            )));
        };
        record.cancel.cancel();
        Ok(())
    }

    /// The text of `requests`.
    pub(super) fn render(&self, state: &State, plan: &Plan, user: &str) -> String {
        let records = self.records.lock();
        let visible = records.iter().filter(|record| record.is_visible(state, plan, user));
        Vec::from_iter(visible.map(Record::render)).join("\n")
    }
}

impl Record {
    fn is_visible(&self, state: &State, plan: &Plan, user: &str) -> bool {
        let is_own = state.users.named(user).is_some_and(|user| Some(user.id) == self.user_id);
        self.plan_key == plan.key() && (is_own || state.may(user, AccessTarget::Cluster, Permission::Administer))
    }

    fn render(&self) -> String {
        let mut text = KeyValues::new().line("request", self.id);
        text = match &self.subject {
            Subject::Save { vm } => text.line("action", "save").line("vm", vm),
            Subject::Restore { backup } => text.line("action", "restore").line("backup", backup),
        };
        let phase = match self.progress.phase {
            Phase::Preparing => "preparing",
            Phase::Stopping => "stopping",
            Phase::Verifying => "verifying",
            Phase::Copying => "copying",
            Phase::Starting => "starting",
        };
        text = text
            .line("user", &self.user)
            .line("started", rfc3339(self.started_ms))
            .optional_line("ended", self.ended_ms.map(rfc3339))
            .line("phase", phase)
            .line("done-bytes", self.progress.done_bytes)
            .line("total-bytes", self.progress.total_bytes);
        let output = match &self.outcome {
            None => return text.line("state", "running").print(),
            Some(Err(reason)) => return text.line("state", "failed").line("error", reason).print(),
            Some(Ok(output)) => output,
        };
        text = text.line("state", "done");
        for line in output.lines() {
            text = match line.strip_prefix("blixard: ") {
                Some(note) => text.line("note", note),
                None => text.line("result", line),
            };
        }
        text.print()
    }
}

/// The oldest ended request of the user who has the most, so that nobody can displace the outcomes of others.
fn next_to_evict(records: &[Record]) -> Option<usize> {
    let count = |user: &str| records.iter().filter(|record| record.user == user).count();
    let ended = records.iter().enumerate().filter(|(_, record)| record.outcome.is_some());
    let (index, _) = ended.min_by_key(|(_, record)| Reverse(count(&record.user)))?;
    Some(index)
}

pub(super) fn too_many() -> Refusal {
    Refusal::again("interrupted: this node is serving too many backups; try again")
}

fn now_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}
