//! Runs the backup plans whose directories are on this node.
//!
//! A child process does all work in a directory, so a mount that hangs holds no thread of the daemon, and a cancel is
//! a SIGKILL. It uses the tree as `blixard backup` does, with the rights of the plan's owner or of the requesting user.
//!
//! `saves` gives each VM a process of its own in every round, in the order that `queue` decides. `runs` waits for the
//! saves of a run, and does the rest of it.

mod background;
mod child;
mod queue;
mod runs;
mod saves;
pub(super) mod source;
mod timer;

use blixard_engine::local::backup_job::{Action, BackupJob, OffsiteAccess, PlanRequest, Progress, SaveOutcome};
use blixard_engine::{Engine, report};
use blixard_engine_agent::for_each_key;
use blixard_engine_services::secrets::{KeyStore, open_offsite_password, open_setting};
use blixard_engine_state::backup::{PlanReport, Task};
use blixard_engine_state::{AccessTarget, Command, NodeId, ObjectKind, Permission, Plan, PlanId, PlanVerb, State};
use blixard_fs::{BackgroundRequest, BackgroundRequests, Server};
use blixard_fs_tree::Credential;
use blixard_text::{Refusal, duration};
use blixard_util::supervisor::{RestartPolicy, Supervisor};
use child::{Child, job_for};
use futures::{StreamExt, stream};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::{Mutex, mpsc};
use tokio_util::sync::CancellationToken;

/// The listings and restores that run at once. As many again may wait.
const REQUESTS_MAX: usize = 8;
const LIST_TIMEOUT_MS: u64 = 60_000;
/// In the data directory.
const BACKGROUND_FILE: &str = "backup-requests";

struct Runner {
    engine: Engine,
    node: NodeId,
    server: Server,
    data_dir: PathBuf,
    keys: Arc<KeyStore>,
    requests: Mutex<mpsc::Receiver<PlanRequest>>,
    background: Arc<BackgroundRequests>,
    background_queue: Mutex<mpsc::Receiver<BackgroundRequest>>,
}

/// What a process works for, and so where its reports go.
#[derive(Clone, Copy)]
enum Purpose {
    Run(Task, u64),
    /// A round of saves. The output is only the outcome, if there is one.
    Round,
    /// A client that waits for the output.
    Client,
    /// The request with this number.
    Background(u64),
}

pub(super) fn start(
    supervisor: &Supervisor,
    engine: &Engine,
    node: NodeId,
    server: &Server,
    keys: Arc<KeyStore>,
    data_dir: &Path,
) -> Result<(), String> {
    let (sender, requests) = mpsc::channel(REQUESTS_MAX);
    server.set_plan_requests(sender);
    let (background, queue) = BackgroundRequests::open(data_dir.join(BACKGROUND_FILE));
    let background = Arc::new(background);
    background.connect(server).map_err(|refusal| refusal.message)?;
    let runner = Arc::new(Runner {
        engine: engine.clone(),
        node,
        server: server.clone(),
        data_dir: data_dir.to_owned(),
        keys,
        requests: Mutex::new(requests),
        background,
        background_queue: Mutex::new(queue),
    });
    supervisor.start("backups", RestartPolicy::VITAL, move |stop: CancellationToken| {
        let runner = runner.clone();
        async move {
            let all = futures::future::try_join5(
                timer::run(&runner.engine),
                runner.follow_backups(),
                runner.follow_verifications(),
                runner.serve_requests(),
                runner.serve_background(),
            );
            stop.run_until_cancelled(all).await.transpose().map(drop)
        }
    })
}

fn timed_out(limit_ms: u64) -> String {
    format!("it did not end within {}", duration::print(limit_ms))
}

impl Runner {
    fn plan(&self, id: PlanId) -> Option<Plan> {
        self.engine.state().plans.get(id).cloned()
    }

    fn is_admin(&self, user: &str) -> bool {
        self.engine.state().may(user, AccessTarget::Cluster, Permission::Administer)
    }

    fn is_own(&self, state: &State, plan: &Plan) -> bool {
        state.nodes.named(&plan.spec.node).is_some_and(|node| node.id == self.node)
    }

    /// Runs have the rights of the plan's owner.
    async fn work_as_owner(&self, plan: &Plan, action: Action, purpose: Purpose) -> Result<String, String> {
        if !self.is_admin(&plan.owner) {
            return Err(format!(
                "user '{}' is disabled or no longer an admin; take the plan over with 'blixard plan set {}'",
                plan.owner, plan.name
            ));
        }
        self.work(plan, &plan.owner, action, purpose).await
    }

    /// A clock that has jumped would make good backups expire.
    fn may_prune(&self) -> bool {
        self.engine.clock().skew().is_ok_and(|skew| skew.held_since_ms.is_none())
    }

    async fn follow_verifications(&self) -> Result<(), String> {
        let runs = |state: &State| {
            let own = state.plans.iter().filter(|plan| self.is_own(state, plan));
            own.filter_map(|plan| Some((plan.id, plan.verify.run?.id))).collect()
        };
        for_each_key(&self.engine, ObjectKind::Plan, runs, |(id, run)| self.verify(id, run)).await
    }

    async fn verify(&self, id: PlanId, run: u64) {
        let Some(plan) = self.plan(id) else { return };
        let offsite = match plan.offsite {
            Some(_) => self.offsite_access(&plan).await.map_err(|refusal| refusal.message),
            None => Ok(None),
        };
        let outcome = self.work_as_owner(&plan, Action::Verify(offsite), Purpose::Run(Task::Verify, run)).await;
        self.report(&plan, (Task::Verify, run), PlanReport::Ended { error: outcome.err() }).await;
    }

    async fn report(&self, plan: &Plan, (task, run): (Task, u64), what: PlanReport) {
        let command = Command::Plan { name: plan.name.to_string(), verb: PlanVerb::Report { task, run, report: what } };
        let _deleted = report(&self.engine, &[command]).await;
    }

    async fn offsite_access(&self, plan: &Plan) -> Result<Option<OffsiteAccess>, Refusal> {
        let spec = &plan.spec;
        if spec.offsite.is_empty() {
            return Ok(None);
        }
        let credentials = if spec.credentials.is_empty() {
            String::new()
        } else {
            open_setting(&self.keys, &spec.credentials).await?
        };
        Ok(Some(OffsiteAccess {
            password: open_offsite_password(&self.keys, &spec.password).await?,
            credentials,
            may_create: plan.offsite.is_none(),
        }))
    }

    async fn serve_requests(&self) -> Result<(), String> {
        let mut requests = self.requests.lock().await;
        stream::poll_fn(|context| requests.poll_recv(context))
            .for_each_concurrent(REQUESTS_MAX, |request| self.serve(request))
            .await;
        Ok(())
    }

    async fn serve(&self, PlanRequest { plan, user, action, mut reply }: PlanRequest) {
        let Some(plan) = self.plan(plan) else { return };
        tokio::select! {
            () = reply.closed() => {}
            outcome = self.work(&plan, &user, action, Purpose::Client) => drop(reply.send(outcome)),
        }
    }

    /// Returns the text that the process has printed.
    async fn work(&self, plan: &Plan, user: &str, action: Action, purpose: Purpose) -> Result<String, String> {
        let is_listing = matches!(action, Action::List | Action::Originals | Action::Versions(_) | Action::Describe(_));
        let limit_ms = if is_listing { LIST_TIMEOUT_MS } else { plan.spec.timeout_ms };
        let job = job_for(plan, &self.data_dir, (!self.is_admin(user)).then(|| user.to_owned()), action);
        let done =
            tokio::time::timeout(Duration::from_millis(limit_ms), self.run_process(plan, user, &job, purpose)).await;
        done.map_err(|_| timed_out(limit_ms))?.map_err(|error| error.to_string())
    }

    async fn run_process(&self, plan: &Plan, user: &str, job: &BackupJob, purpose: Purpose) -> io::Result<String> {
        let Child { process, socket, output } = Child::start(job).await?;
        let name = self.engine.state().nodes.get(self.node).map(|node| node.name.clone()).unwrap_or_default();
        let credential = Credential::Node { name, number: Some(self.node.0), user: user.to_owned() };
        let serve = blixard_fs_ninep::serve_channel_as(Arc::new(self.server.clone()), socket, credential);
        let follow = async {
            let mut lines = BufReader::new(output).lines();
            let mut text = String::new();
            while let Some(line) = lines.next_line().await? {
                if let Ok(progress) = serde_json::from_str::<Progress>(&line) {
                    if let Purpose::Background(id) = purpose {
                        self.background.advance(id, progress);
                    }
                    continue;
                }
                match (serde_json::from_str(&line), purpose) {
                    (Ok(PlanReport::Ended { error }), _) => {
                        return error.map_or(Ok(text), |error| Err(io::Error::other(error)));
                    }
                    (Ok(progress), Purpose::Run(task, run)) => self.report(plan, (task, run), progress).await,
                    (_, Purpose::Round) if serde_json::from_str::<SaveOutcome>(&line).is_ok() => text = line,
                    (_, Purpose::Run(..) | Purpose::Round) => {
                        blixard_util::info!(plan = %plan.name, line, "a backup reports")
                    }
                    (_, Purpose::Client | Purpose::Background(_)) => text.extend([&line, "\n"]),
                }
            }
            Err(process.wait().await.map_or_else(io::Error::other, |()| io::ErrorKind::UnexpectedEof.into()))
        };
        futures::future::join(serve, follow).await.1
    }
}
