//! Records who enters a guest. The session does not wait for that, because a console must work without a quorum.

use crate::core::handles::OpenContext;
use crate::core::server::Extension;
use blixard_engine_state::archive::session::Session;
use blixard_engine_state::{Command, VmId};
use blixard_text::{Code, Refusal};
use blixard_util::task::TaskKind;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

static RECORD: TaskKind = TaskKind::new("session-record");

/// The records that wait for their commit. Further ones are only in the daemon's log.
const PENDING_MAX: usize = 1_024;
/// A browser opens many connections, so a user's further ones to the same port are left out for this long.
const DIAL_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct SessionLog {
    pending: Arc<Semaphore>,
    recent_dials: Mutex<BTreeMap<(VmId, String, u16), Instant>>,
}

impl Default for SessionLog {
    fn default() -> SessionLog {
        SessionLog { pending: Arc::new(Semaphore::new(PENDING_MAX)), recent_dials: Mutex::default() }
    }
}

impl Extension for SessionLog {}

pub(super) fn record(open: &OpenContext, session: Session) -> Result<(), Refusal> {
    let log = open.server.extension::<SessionLog>()?;
    let vm = VmId(open.object);
    if let Session::Dial { port } = session {
        let mut recent = log.recent_dials.lock();
        recent.retain(|_, at| at.elapsed() < DIAL_INTERVAL);
        let key = (vm, open.caller.user.clone(), port);
        if recent.contains_key(&key) {
            return Ok(());
        }
        recent.insert(key, Instant::now());
    }
    blixard_util::info!(%vm, user = open.caller.user, ?session, "started a session");
    if let Ok(slot) = log.pending.clone().try_acquire_owned() {
        let open = open.clone();
        let task = RECORD.spawn(async move {
            commit(&open, Command::VmSession { vm, session }).await;
            drop(slot);
        });
        task.detach();
    }
    Ok(())
}

/// After a loss of the quorum or a full disk, the next entry shows that the cluster commits again.
async fn commit(open: &OpenContext, command: Command) {
    let engine = open.server.engine();
    let mut changes = engine.coalesced_changes();
    while let Err(refusal) = engine.submit(open.principal(), vec![command.clone()]).await {
        if !matches!(refusal.code, Code::Again | Code::TimedOut | Code::NoSpace) || changes.changed().await.is_err() {
            return;
        }
    }
}
