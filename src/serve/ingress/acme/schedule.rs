//! Asks the CA regularly when to renew each certificate. A new leader asks about all of them again.

use super::client::Client;
use super::renewal_info;
use crate::ingress::certificates::{Certificates, store};
use blixard_engine_state::State;
use blixard_engine_state::ingress::{Certificate, Issued, Issuer, PlannedOrder};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio::time::Instant;

// As RFC 9773 suggests.
const INTERVAL_DEFAULT: Duration = Duration::from_secs(6 * 3_600);
const INTERVAL_MIN: Duration = Duration::from_secs(60);
const INTERVAL_MAX: Duration = Duration::from_secs(86_400);
/// A CA that wanted every certificate renewed at once would otherwise get orders without a pause.
const FIRST_DELAY: Duration = Duration::from_secs(3_600);
const FAILURE_DELAY: Duration = Duration::from_secs(3_600);

#[derive(Default)]
pub(in crate::ingress) struct RenewalChecks {
    /// When to ask about each name. One that is missing is due.
    due: BTreeMap<String, Instant>,
}

impl RenewalChecks {
    pub(in crate::ingress) fn ordered(&mut self, name: &str) {
        self.due.insert(name.to_owned(), Instant::now() + FIRST_DELAY);
    }

    /// Asks about at most one certificate, so that no order waits long. Returns the time until the next step.
    pub(in crate::ingress) async fn step(
        &mut self,
        certificates: &Certificates,
        orders: &[PlannedOrder],
    ) -> io::Result<Duration> {
        let state = certificates.engine.state();
        let now = Instant::now();
        let mut due = BTreeMap::new();
        for order in orders.iter().filter(|order| is_advised(&state, order)) {
            due.insert(order.name.clone(), self.due.get(&order.name).copied().unwrap_or(now));
        }
        self.due = due;
        let Some((name, first)) = self.due.iter().min_by_key(|(_, due)| **due) else { return Ok(Duration::MAX) };
        if *first > now {
            return Ok(*first - now);
        }
        let name = name.clone();
        match check(certificates, &state, &name).await? {
            Pause::ForName(pause) => drop(self.due.insert(name, now + pause)),
            Pause::ForAll(pause) => self.due.values_mut().for_each(|due| *due = now + pause),
        }
        Ok(Duration::ZERO)
    }
}

enum Pause {
    ForName(Duration),
    ForAll(Duration),
}

/// True if the name has a certificate from the current CA, and no failure decides its next order.
fn is_advised(state: &State, order: &PlannedOrder) -> bool {
    let Some(record) = state.ingress.certificates.get(&order.name) else { return false };
    let is_from_ca =
        order.issuer != Issuer::Cluster && record.issued.as_ref().is_some_and(|issued| issued.issuer == order.issuer);
    is_from_ca && record.failure.is_none()
}

/// If the CA gives no answer, the certificate keeps its time of renewal.
async fn check(certificates: &Certificates, state: &State, name: &str) -> io::Result<Pause> {
    let record = state.ingress.certificates.get(name);
    let (Some(directory), Some(issued)) = (&state.settings().acme, record.and_then(|record| record.issued.as_ref()))
    else {
        return Ok(Pause::ForName(INTERVAL_DEFAULT));
    };
    let client = Client::new(state.settings())?;
    let url = match renewal_info::locate(&client, directory).await {
        Ok(Some(url)) => url,
        Ok(None) => return Ok(Pause::ForAll(INTERVAL_MAX)),
        Err(error) => {
            blixard_util::warn!(%error, "cannot ask the CA when to renew certificates");
            return Ok(Pause::ForAll(FAILURE_DELAY.max(client.pause().unwrap_or_default())));
        }
    };
    let suggestion = match renewal_info::fetch(certificates, &client, &url, name, issued).await {
        Ok(suggestion) => suggestion,
        Err(error) => {
            blixard_util::warn!(%error, %name, "cannot ask the CA when to renew a certificate");
            return Ok(match client.pause() {
                Some(pause) => Pause::ForAll(FAILURE_DELAY.max(pause)),
                None => Pause::ForName(INTERVAL_DEFAULT),
            });
        }
    };
    // Another leader may have renewed it during those requests.
    let is_unchanged = certificates.engine.state().ingress.certificates.get(name) == record;
    if is_unchanged && issued.renew_ms != Some(suggestion.renew_ms) {
        let issued = Issued { renew_ms: Some(suggestion.renew_ms), ..issued.clone() };
        store(&certificates.engine, name, Some(Certificate { issued: Some(issued), ..Certificate::default() })).await?;
    }
    Ok(Pause::ForName(suggestion.retry_after.unwrap_or(INTERVAL_DEFAULT).clamp(INTERVAL_MIN, INTERVAL_MAX)))
}
