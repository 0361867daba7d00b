//! Asks the daemon, and remembers its answers so that most requests do not reach it.

use super::ACME_CHALLENGE;
use super::guest_stream::{self, Direct};
use super::pool::Pool;
use super::protocol::{Decision, Obstacle, Question, Route, UPDATE_WAIT_MAX, Verdict, Visitor};
use crate::link::{Call, is_cut};
use crate::protocol::Credentials;
use crate::proxy::{HTTP1, HTTP1_0, HTTP2, server_config};
use crate::socket::Stream;
use crate::uplink::{ABSENCE_MAX, Uplink, WAIT_MAX, within};
use blixard_util::task::{Task, TaskKind};
use parking_lot::Mutex;
use rustls::ServerConfig;
use serde::de::DeserializeOwned;
use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};

static VISIT: TaskKind = TaskKind::new("ingress-visit");

/// A flood of clients waits here, and not in the daemon.
const QUESTIONS_MAX: usize = 8;
/// Above this size, a cache drops what is not in use.
const CACHED_MAX: usize = 512;
const CERTIFICATE_AGE_MAX: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Daemon {
    questions: Arc<Questions>,
    certificates: Mutex<HashMap<String, Certificate>>,
    visits: Mutex<HashMap<Visitor, Arc<Visit>>>,
}

struct Certificate {
    asked: Instant,
    credentials: Credentials,
    /// It has the sessions that clients may resume.
    config: Arc<ServerConfig>,
}

struct Questions {
    link: Uplink,
    turns: Semaphore,
}

impl Default for Questions {
    fn default() -> Questions {
        Questions { link: Uplink::default(), turns: Semaphore::new(QUESTIONS_MAX) }
    }
}

impl Questions {
    async fn ask<T: DeserializeOwned>(&self, question: &Question) -> io::Result<(T, Call)> {
        let _turn = self.turns.acquire().await;
        self.link.ask(question).await
    }

    /// Returns when the decision no longer holds. If its daemon ends, the next one must come to the same decision.
    async fn follow(&self, question: Question, decision: Decision, mut call: Call, is_confirmed: watch::Sender<bool>) {
        // Only a daemon can tell whether a user still has the right.
        let is_public = decision.verdict == Verdict::Admitted { user: None };
        let patience = (!is_public).then_some(ABSENCE_MAX);
        while call.answer::<()>().await.is_err() {
            is_confirmed.send_replace(false);
            match within(patience, self.ask::<Decision>(&question)).await {
                Ok((again, next)) if again == decision => call = next,
                _ => return,
            }
            is_confirmed.send_replace(true);
        }
    }

    /// Returns when the guest of a direct connection has stopped or left.
    async fn hold(&self, visitor: Visitor, generation: u64, mut call: Call) {
        let question = Question::Hold { visitor, generation };
        while call.answer::<()>().await.is_err() {
            let Ok(((), next)) = self.ask(&question).await else { return };
            call = next;
        }
    }
}

/// A decision about a visitor.
pub(super) struct Visit {
    pub(super) visitor: Visitor,
    pub(super) decision: Decision,
    /// Visitors share no connection to a guest.
    pub(super) pool: Arc<Pool>,
    /// False while the daemon is away. It closes when the decision no longer holds.
    is_confirmed: watch::Receiver<bool>,
    _follower: Task<()>,
}

impl Visit {
    pub(super) async fn revoked(&self) {
        let mut changes = self.is_confirmed.clone();
        while changes.changed().await.is_ok() {}
    }

    /// False if a new request needs a new decision.
    fn is_current(&self) -> bool {
        self.is_confirmed.has_changed().is_ok() && *self.is_confirmed.borrow()
    }
}

impl Daemon {
    pub(super) fn link(&self) -> &Uplink {
        &self.questions.link
    }

    async fn ask<T: DeserializeOwned>(&self, question: &Question) -> io::Result<(T, Call)> {
        timeout(WAIT_MAX, self.questions.ask(question)).await?
    }

    pub(super) async fn certificate(&self, host: &str) -> io::Result<Arc<ServerConfig>> {
        if let Some(known) = self.certificates.lock().get(host)
            && known.asked.elapsed() < CERTIFICATE_AGE_MAX
        {
            return Ok(known.config.clone());
        }
        let question = Question::Certificate { host: host.to_owned(), is_challenge: false };
        let (credentials, _) = self.ask::<Credentials>(&question).await?;
        let mut certificates = self.certificates.lock();
        let config = match certificates.values().find(|known| known.credentials == credentials) {
            Some(known) => known.config.clone(),
            None => server_config(Arc::new(credentials.load()?), &[HTTP2, HTTP1, HTTP1_0])?,
        };
        if certificates.len() >= CACHED_MAX {
            certificates.clear();
        }
        certificates
            .insert(host.to_owned(), Certificate { asked: Instant::now(), credentials, config: config.clone() });
        Ok(config)
    }

    pub(super) async fn challenge(&self, host: &str) -> io::Result<Arc<ServerConfig>> {
        let question = Question::Certificate { host: host.to_owned(), is_challenge: true };
        let (credentials, _) = self.ask::<Credentials>(&question).await?;
        // rustls cannot parse a certificate with the challenge's critical extension.
        server_config(Arc::new(credentials.load_unchecked()?), &[ACME_CHALLENGE])
    }

    pub(super) async fn visit(&self, visitor: Visitor) -> io::Result<Arc<Visit>> {
        let visit = self.find_visit(visitor).await?;
        if visit.visitor.proof.is_some() && visit.decision.verdict == (Verdict::Admitted { user: None }) {
            // Anyone can make up proofs for a public name, and each would keep a call open.
            return self.find_visit(Visitor { host: visit.visitor.host.clone(), proof: None }).await;
        }
        Ok(visit)
    }

    async fn find_visit(&self, visitor: Visitor) -> io::Result<Arc<Visit>> {
        if let Some(known) = self.known_visit(&visitor) {
            return Ok(known);
        }
        let question = Question::Visit(visitor.clone());
        let (decision, call) = self.ask::<Decision>(&question).await?;
        // Another request may have asked at the same time.
        if let Some(known) = self.known_visit(&visitor).filter(|known| known.decision == decision) {
            return Ok(known);
        }
        let (confirmations, is_confirmed) = watch::channel(true);
        let (questions, expected) = (self.questions.clone(), decision.clone());
        let _follower = VISIT.spawn(async move { questions.follow(question, expected, call, confirmations).await });
        let pool = Arc::default();
        let visit = Arc::new(Visit { visitor: visitor.clone(), decision, pool, is_confirmed, _follower });
        if matches!(visit.decision.verdict, Verdict::Admitted { .. }) {
            let mut visits = self.visits.lock();
            if visits.len() >= CACHED_MAX {
                visits.retain(|_, visit| Arc::strong_count(visit) > 1);
            }
            visits.insert(visitor, visit.clone());
        }
        Ok(visit)
    }

    fn known_visit(&self, visitor: &Visitor) -> Option<Arc<Visit>> {
        self.visits.lock().get(visitor).filter(|visit| visit.is_current()).cloned()
    }

    pub(super) async fn dashboard(&self) -> io::Result<Option<String>> {
        Ok(self.ask(&Question::Dashboard).await?.0)
    }

    pub(super) async fn connect(&self, visitor: &Visitor) -> Result<Box<dyn Stream>, Obstacle> {
        match timeout(UPDATE_WAIT_MAX + WAIT_MAX, self.try_to_connect(visitor)).await {
            Ok(Ok(connected)) => connected,
            Ok(Err(_)) | Err(_) => Err(Obstacle::NodeUnreachable),
        }
    }

    async fn try_to_connect(&self, visitor: &Visitor) -> io::Result<Result<Box<dyn Stream>, Obstacle>> {
        let question = Question::Connect(visitor.clone());
        loop {
            // A wake takes long, so this question takes no turn.
            let (route, call) = match self.link().ask::<Result<Route, Obstacle>>(&question).await? {
                (Ok(route), call) => (route, call),
                (Err(obstacle), _) => return Ok(Err(obstacle)),
            };
            let mut sockets = match call.take().await {
                Err(error) if is_cut(&error) => continue,
                taken => taken?,
            };
            let Some(socket) = sockets.pop() else { return Ok(Err(Obstacle::TooBusy)) };
            let Route::Direct { generation } = route else { return guest_stream::relayed(socket, call).map(Ok) };
            let (questions, visitor) = (self.questions.clone(), visitor.clone());
            let guest_left = async move { questions.hold(visitor, generation, call).await };
            return Ok(Ok(Box::new(Direct::new(socket, guest_left)?)));
        }
    }
}
