//! The leader orders the certificates that the cluster's names need, one at a time, and renews them.

use super::acme;
use super::certificates::{Certificates, store};
use blixard_cluster::ca;
use blixard_engine_agent::until;
use blixard_engine_state::ObjectKind;
use blixard_engine_state::ingress::{Certificate, Issuer};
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
    loop {
        until(engine, || !engine.state().ingress.listeners.is_empty() && engine.health().is_leading()).await;
        let seen = versions();
        match step(certificates, data_dir).await {
            Ok(wait) => drop(timeout(wait.min(WAIT_MAX), until(engine, || versions() != seen)).await),
            Err(error) => {
                blixard_util::warn!(%error, "cannot record a certificate; retrying");
                sleep(RETRY_DELAY).await;
            }
        }
        sleep(STEP_INTERVAL).await;
    }
}

/// Returns the time until the next order is due.
async fn step(certificates: &Certificates, data_dir: &Path) -> io::Result<Duration> {
    let engine = &certificates.engine;
    let now_ms = || engine.time().map(|now| now.millis()).map_err(io::Error::other);
    let state = engine.state();
    let wanted = state.wanted_certificates();
    for (name, record) in &state.ingress.certificates {
        // A valid one is kept for a VM that is created again.
        let has_expired = record.issued.as_ref().map_or(0, |issued| issued.until_ms) < now_ms()?;
        if !wanted.contains_key(name) && (has_expired || record.failure.is_some()) {
            store(engine, name, None).await?;
        }
    }
    let record_of = |name: &str| state.ingress.certificates.get(name).cloned().unwrap_or_default();
    let next = wanted.into_iter().min_by_key(|(name, issuer)| record_of(name).due_ms(&state, issuer));
    let Some((name, issuer)) = next else { return Ok(WAIT_MAX) };
    let record = record_of(&name);
    let wait_ms = record.due_ms(&state, &issuer).saturating_sub(now_ms()?);
    if wait_ms == 0 {
        let ordered = timeout(ORDER_TIMEOUT, order(certificates, data_dir, &name, &record, issuer.clone())).await;
        let new = match ordered {
            Ok(Ok(new)) if new.due_ms(&engine.state(), &issuer) > now_ms()? => new,
            // Orders would otherwise follow each other without a pause.
            Ok(Ok(new)) => Certificate { failure: record.failure.clone(), ..new }
                .failed("it is old already; check the clock", now_ms()?),
            Ok(Err(error)) => record.failed(&error.to_string(), now_ms()?),
            Err(_) => record.failed("the order has timed out", now_ms()?),
        };
        store(engine, &name, Some(new)).await?;
    }
    Ok(Duration::from_millis(wait_ms))
}

async fn order(
    certificates: &Certificates,
    data_dir: &Path,
    name: &str,
    record: &Certificate,
    issuer: Issuer,
) -> io::Result<Certificate> {
    let pem = match &issuer {
        Issuer::Acme(directory) => acme::order(certificates, directory, name, record).await?,
        Issuer::Cluster => {
            let (data_dir, name) = (data_dir.to_owned(), name.to_owned());
            blocking::run(move || ca::issue_for_host(&data_dir, &name))
                .await
                .map_err(io::Error::other)?
                .map_err(io::Error::other)?
        }
    };
    Ok(Certificate { issued: Some(certificates.seal(name, issuer, pem).await?), ..Certificate::default() })
}
