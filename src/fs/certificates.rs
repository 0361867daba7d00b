//! `/certificates`: those that the cluster keeps for the names of VMs and dashboards.

use crate::core::table::RequestContext;
use blixard_engine_state::ingress::{Issuer, PlannedOrder};
use blixard_text::Refusal;
use blixard_text::columns::Table;
use blixard_text::time::rfc3339;

pub(crate) fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "issuer", "state", "expires", "next-order", "error"]);
    let now = request.server.engine().time().map_err(|error| Refusal::fault(error.to_string()))?;
    for PlannedOrder { name, issuer, due_ms, is_over_budget, .. } in request.state.planned_orders(now.millis()) {
        let record = request.state.ingress.certificates.get(&name).cloned().unwrap_or_default();
        let (state, error) = if is_over_budget {
            ("waiting", "its share of this week's acme-budget= is used up")
        } else {
            let state = if due_ms == 0 { "ordering" } else { record.state() };
            (state, record.failure.as_ref().map_or("", |failure| &*failure.reason))
        };
        table.row([
            name,
            if issuer == Issuer::Cluster { "cluster" } else { "acme" }.to_owned(),
            state.to_owned(),
            record.issued.as_ref().map(|issued| rfc3339(issued.until_ms)).unwrap_or_default(),
            if due_ms == 0 { String::new() } else { rfc3339(due_ms) },
            error.to_owned(),
        ]);
    }
    Ok(table.print())
}
