//! The leak check: compares this host's resources with the replicated state, in both directions. It only reads.
//!
//! `scan` lists the resources on the host, `expected` derives from the state which ones must or may exist, and
//! `compare` finds the differences.
//!
//! The host follows the state with a delay, and the two cannot be read at the same instant. Two rules keep that out of
//! the report. The resources of an object that the state shows in transition are allowed but not required. Any other
//! difference is reported only if every scan during [`CONFIRMATION_PERIOD`] finds it, for the same generation of its
//! VM.

mod compare;
mod expected;
mod scan;

use crate::AgentOptions;
use crate::record::VmRecords;
use crate::volumes::Volumes;
use blixard_engine::Engine;
use blixard_engine_host::HostParts;
use blixard_engine_hypervisor::Hypervisor;
use blixard_text::Refusal;
use blixard_util::blocking;
use compare::{Difference, Finding, compare, confirm};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a difference must last. Cleanups that follow a change of the state take well under a second.
const CONFIRMATION_PERIOD: Duration = Duration::from_secs(5);
/// The pause between scans. No event reports changes to all of these resources.
const SCAN_INTERVAL: Duration = Duration::from_millis(400);

/// What a scan reads.
pub(super) struct Sources<'a> {
    pub(super) engine: &'a Engine,
    pub(super) host: &'a HostParts,
    pub(super) hypervisor: &'a dyn Hypervisor,
    pub(super) options: &'a AgentOptions,
    pub(super) records: &'a VmRecords,
    pub(super) volumes: &'a Volumes,
}

/// One `KIND NAME REASON` line per difference. Returns as soon as no difference is left to confirm.
pub(super) async fn report(sources: Sources<'_>) -> Result<String, Refusal> {
    let mut suspects = differences(&sources).await?;
    let confirmed_at = Instant::now() + CONFIRMATION_PERIOD;
    let mut is_confirmed = false;
    while !is_confirmed && suspects.iter().any(|suspect| suspect.finding != Finding::Uninspected) {
        sleep(SCAN_INTERVAL).await;
        is_confirmed = Instant::now() >= confirmed_at;
        suspects = confirm(suspects, differences(&sources).await?);
    }
    Ok(suspects.iter().map(|difference| format!("{difference}\n")).collect())
}

async fn differences(sources: &Sources<'_>) -> Result<Vec<Difference>, Refusal> {
    let (inventory, host) = scan::scan(sources).await;
    let (state, node) = (sources.engine.state(), sources.options.node);
    // This visits every VM and job.
    blocking::run(move || compare(&expected::of_node(&state, node, &host), &inventory)).await.map_err(Refusal::fault)
}
