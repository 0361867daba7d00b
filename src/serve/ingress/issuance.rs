//! The leader orders the certificates that the cluster's names need, one at a time, and renews them.

use super::acme::{self, Client, RenewalChecks};
use super::certificates::{Certificates, store};
use blixard_cluster::ca;
use blixard_engine::until;
use blixard_engine_state::ObjectKind;
use blixard_engine_state::ingress::{Certificate, Issuer, PlannedOrder};
use blixard_util::blocking;
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const ORDER_TIMEOUT: Duration = Duration::from_secs(180);
/// Each step scans all VMs, so it takes their changes in batches.
const STEP_INTERVAL: Duration = Duration::from_millis(250);
/// The wall clock may jump.
const WAIT_MAX: Duration = Duration::from_secs(3_600);
const RETRY_DELAY: Duration = Duration::from_secs(300);
const INPUTS: [ObjectKind; 4] = [ObjectKind::Vm, ObjectKind::Pool, ObjectKind::Node, ObjectKind::Secret];

/// It never returns.
pub(super) async fn run(certificates: &Certificates, data_dir: &Path) {
    let engine = &certificates.engine;
    let versions = || INPUTS.map(|kind| engine.state().directory(kind).objects.seq);
    let mut checks = RenewalChecks::default();
    loop {
        until(engine, || !engine.state().ingress.listeners.is_empty() && engine.health().is_leading()).await;
        let seen = versions();
        match step(certificates, data_dir, &mut checks).await {
            Ok(wait) => drop(timeout(wait.min(WAIT_MAX), until(engine, || versions() != seen)).await),
            Err(error) => {
                blixard_util::warn!(%error, "cannot record a certificate; retrying");
                sleep(RETRY_DELAY).await;
            }
        }
        sleep(STEP_INTERVAL).await;
    }
}

/// Returns the time until the next step is due.
async fn step(certificates: &Certificates, data_dir: &Path, checks: &mut RenewalChecks) -> io::Result<Duration> {
    let engine = &certificates.engine;
    let state = engine.state();
    let now_ms = now_ms(certificates)?;
    let orders = state.planned_orders(now_ms);
    for (name, record) in &state.ingress.certificates {
        let is_wanted = orders.binary_search_by(|order| order.name.cmp(name)).is_ok();
        // A valid one is kept for a VM that is created again.
        let has_expired = record.issued.as_ref().map_or(0, |issued| issued.until_ms) < now_ms;
        if !is_wanted && (has_expired || record.failure.is_some()) {
            store(engine, name, None).await?;
        }
    }
    let due = orders.iter().filter(|order| order.due_ms <= now_ms);
    if let Some(next) = due.min_by_key(|order| (order.is_private, order.due_ms)) {
        let record = state.ingress.certificates.get(&next.name).cloned().unwrap_or_default();
        store(engine, &next.name, Some(attempt(certificates, data_dir, next, &record).await?)).await?;
        checks.ordered(&next.name);
        return Ok(Duration::ZERO);
    }
    let first_ms = orders.iter().map(|order| order.due_ms).min().unwrap_or(u64::MAX);
    Ok(checks.step(certificates, &orders).await?.min(Duration::from_millis(first_ms - now_ms)))
}

/// The record after one order, whether that succeeds or not.
async fn attempt(
    certificates: &Certificates,
    data_dir: &Path,
    planned: &PlannedOrder,
    record: &Certificate,
) -> io::Result<Certificate> {
    let mut client = None;
    let ordered = timeout(ORDER_TIMEOUT, order(certificates, data_dir, planned, record, &mut client)).await;
    let now_ms = now_ms(certificates)?;
    let mut new = match ordered {
        Ok(Ok(new)) if new.due_ms(&certificates.engine.state(), &planned.issuer) > now_ms => new,
        // Orders would otherwise follow each other without a pause.
        Ok(Ok(new)) => {
            Certificate { failure: record.failure.clone(), ..new }.failed("it is old already; check the clock", now_ms)
        }
        Ok(Err(error)) => record.failed(&error.to_string(), now_ms),
        Err(_) => record.failed("the order has timed out", now_ms),
    };
    if let Some(failure) = &mut new.failure
        && let Some(pause) = client.as_ref().and_then(Client::pause)
    {
        failure.retry_ms = failure.retry_ms.max(now_ms + pause.as_secs() * 1_000);
    }
    Ok(new)
}

/// Leaves its ACME client in `client`.
async fn order(
    certificates: &Certificates,
    data_dir: &Path,
    PlannedOrder { name, issuer, .. }: &PlannedOrder,
    record: &Certificate,
    client: &mut Option<Client>,
) -> io::Result<Certificate> {
    let state = certificates.engine.state();
    let pem = match issuer {
        Issuer::Acme(directory) => {
            acme::order(certificates, client.insert(Client::new(state.settings())?), directory, name, record).await?
        }
        Issuer::Cluster => {
            let (data_dir, name) = (data_dir.to_owned(), name.to_owned());
            blocking::run(move || ca::issue_for_host(&data_dir, &name))
                .await
                .map_err(io::Error::other)?
                .map_err(io::Error::other)?
        }
    };
    let mut issued = certificates.seal(name, issuer.clone(), pem).await?;
    if let Some(old) = &record.issued
        && old.issuer == *issuer
    {
        issued.first_from_ms = Some(old.first_from_ms.unwrap_or(old.from_ms));
    }
    Ok(Certificate { issued: Some(issued), ..Certificate::default() })
}

fn now_ms(certificates: &Certificates) -> io::Result<u64> {
    certificates.engine.time().map(|now| now.millis()).map_err(io::Error::other)
}
