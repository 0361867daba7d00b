//! OpenTofu clients and an operator, on a host of their own that never fails. They send each request to a random node,
//! and retry it on another. Responses get lost, and a request may arrive again seconds later.

use super::Tofu;
use super::backend::{Request, Response};
use super::oracle::Document;
use crate::real_log::cluster::{Cluster, WantedRole};
use crate::real_log::host::paused_runtime;
use crate::world::World;
use blixard::engine::state::tofu::WriteIntent;
use blixard::text::{Code, Refusal};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::time::Instant;

const WRITERS: usize = 3;
const ATTEMPTS_MAX: usize = 6;
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(600);
const RESPONSE_LOSS_PERCENT: u64 = 10;
const DUPLICATE_PERCENT: u64 = 15;
const DUPLICATE_DELAY_MAX_MS: u64 = 3_000;

pub struct Clients {
    runtime: Runtime,
    /// The time up to which the runtime has run.
    clock: Instant,
}

impl Clients {
    pub fn start(cluster: &Arc<Cluster>, tofu: &Arc<Tofu>) -> std::io::Result<Clients> {
        let runtime = paused_runtime(1)?;
        let client = Client { cluster: cluster.clone(), tofu: tofu.clone() };
        for _ in 0..WRITERS {
            runtime.spawn(client.clone().run_writer());
        }
        runtime.spawn(client.run_operator());
        let clock = runtime.block_on(async { Instant::now() });
        Ok(Clients { runtime, clock })
    }

    pub fn advance(&mut self, dt_ms: u64) {
        self.clock += Duration::from_millis(dt_ms);
        let until = self.clock;
        self.runtime.block_on(async { tokio::time::sleep_until(until).await });
    }
}

#[derive(Clone)]
struct Client {
    cluster: Arc<Cluster>,
    tofu: Arc<Tofu>,
}

impl Client {
    fn world(&self) -> &World {
        &self.cluster.world
    }

    fn is_busy(&self) -> bool {
        self.world().busy.load(Ordering::Relaxed)
    }

    fn chance(&self, percent: u64) -> bool {
        self.world().random().percent(percent)
    }

    async fn pause(&self, max_ms: u64) {
        let ms = self.world().random().between(1, max_ms);
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }

    async fn run_writer(self) {
        while self.is_busy() {
            self.pause(500).await;
            let id = format!("{:016x}", self.world().random().u64());
            match self.call(Request::Lock(id.clone())).await {
                Ok(_) => {
                    // A failed run unlocks too, and a killed one does not.
                    let _failed = self.apply(&id).await;
                    if !self.chance(5) {
                        let _failed = self.call(Request::Unlock(id)).await;
                    }
                }
                Err(refusal) if refusal.code == Code::Busy && self.chance(20) => {
                    let _failed = self.call(Request::ForceUnlock).await;
                }
                Err(_) => {}
            }
        }
    }

    /// Reads the state and writes up to three successors. A plan writes none.
    async fn apply(&self, id: &str) -> Result<(), Refusal> {
        let mut current = self.call(Request::Read).await?.map(|(document, _)| document);
        let writes = self.world().random().below(4);
        for _ in 0..writes {
            self.pause(if self.chance(15) { 1_500 } else { 50 }).await;
            let next = Document::after(current, &mut self.world().random());
            self.call(Request::Write(WriteIntent::Update { lock: Some(id.to_owned()) }, next)).await?;
            current = Some(next);
        }
        Ok(())
    }

    /// Reads without a lock, and sometimes rolls back.
    async fn run_operator(self) {
        while self.is_busy() {
            self.pause(200).await;
            if let Ok(Some((current, version))) = self.call(Request::Read).await
                && self.chance(20)
            {
                self.pause(300).await;
                let next = Document::after(Some(current), &mut self.world().random());
                let intent = WriteIntent::Rollback { of: 1, replaces: Some(version), lock: None };
                let _refused = self.call(Request::Write(intent, next)).await;
            }
        }
    }

    /// Retries until the request is decided, or gives up.
    async fn call(&self, request: Request) -> Response {
        if self.chance(DUPLICATE_PERCENT) {
            let (client, request) = (self.clone(), request.clone());
            tokio::spawn(async move {
                client.pause(DUPLICATE_DELAY_MAX_MS).await;
                client.send(request).await;
            });
        }
        for _ in 0..ATTEMPTS_MAX {
            match self.send(request.clone()).await.filter(|_| !self.chance(RESPONSE_LOSS_PERCENT)) {
                Some(Err(refusal)) if !matches!(refusal.code, Code::Busy | Code::Stale) => {}
                Some(response) => return response,
                None => {}
            }
            self.pause(100).await;
        }
        Err(Refusal::timed_out("the client has given up"))
    }

    /// None if the node is down or does not respond in time.
    async fn send(&self, request: Request) -> Option<Response> {
        let members = self.cluster.hosts_with(&[WantedRole::Voter, WantedRole::Learner]);
        let host = *self.world().random().pick(&members)?;
        let inbox = self.tofu.inboxes.lock()[host].clone().filter(|_| self.is_busy())?;
        let (client, response) = oneshot::channel();
        inbox.send((request, client)).ok()?;
        tokio::time::timeout(RESPONSE_TIMEOUT, response).await.ok()?.ok()
    }
}
