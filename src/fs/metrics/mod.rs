//! `/metrics`: the cluster, this node and its VMs, in Prometheus's text format 0.0.4.
//!
//! A name's prefix states its scope. `blixard_cluster_` series come from the replicated state, so every node reports
//! the same ones and a query takes their maximum. All others describe this node alone, and a query may add them up.
//!
//! An open takes one sample, at its first read. It contains only what the reader can see in other files.

mod cluster;
mod families;
mod node;
mod vms;

use super::core::server::{Extension, Server};
use super::core::streams::{StreamChunk, StreamHandle, StreamPosition};
use super::core::table::RequestContext;
use blixard_engine::local::host_metrics::HostMetrics;
use blixard_engine_log::Health;
use blixard_engine_state::State;
use blixard_fs_tree::{Handle, OpenMode};
use blixard_text::Refusal;
use blixard_util::blocking;
use families::Families;
use futures::future::BoxFuture;
use std::fmt;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The most scrapes in progress; others wait. It bounds the threads and the hypervisor requests that readers cause.
const SCRAPES_MAX: usize = 2;

pub(super) struct ScrapeSlots(Arc<Semaphore>);

impl Default for ScrapeSlots {
    fn default() -> ScrapeSlots {
        ScrapeSlots(Arc::new(Semaphore::new(SCRAPES_MAX)))
    }
}

impl Extension for ScrapeSlots {}

/// Everything that one scrape reports.
struct Sample {
    server: Server,
    state: Arc<State>,
    health: Health,
    host: HostMetrics,
    now_ms: u64,
}

impl Sample {
    fn write(&self, out: &mut Families<'_>) -> fmt::Result {
        node::write(self, out)?;
        // Without a quorum the state may be stale, and would win over the other nodes' in a maximum.
        if self.health.quorum {
            cluster::write(self, out)?;
        }
        vms::write(self, out)
    }
}

pub(super) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let server = request.server.clone();
    let source = Box::new(move |position: StreamPosition| -> BoxFuture<'static, _> {
        let text = scrape(server.clone());
        Box::pin(async move { Ok(StreamChunk { text: text.await?.into(), upto: position.after, part: 0, end: true }) })
    });
    Ok(Arc::new(StreamHandle::new(request, mode, 0, source)))
}

async fn scrape(server: Server) -> Result<String, Refusal> {
    let slots = server.extension::<ScrapeSlots>()?.0.clone();
    let slot = slots.acquire_owned().await.map_err(|closed| Refusal::fault(closed.to_string()))?;
    let host = server.host().metrics().await?;
    let (state, health) = (server.state(), server.engine().health());
    let now_ms = server.now().unwrap_or(state.now()).millis();
    let sample = Sample { server, state, health, host, now_ms };
    let text = blocking::run(move || {
        let _slot = slot;
        families::encode(move |out| sample.write(out))
    });
    text.await.map_err(Refusal::fault)?.map_err(|error| Refusal::fault(format!("cannot encode the metrics: {error}")))
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1e3
}
