//! `/certificates`: those that the cluster keeps for the names of VMs and dashboards.

use crate::core::table::RequestContext;
use blixard_engine_state::ingress::Issuer;
use blixard_text::Refusal;
use blixard_text::columns::Table;
use blixard_text::time::rfc3339;

pub(crate) fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "issuer", "state", "expires", "next-order", "error"]);
    for (name, issuer) in request.state.wanted_certificates() {
        let record = request.state.ingress.certificates.get(&name).cloned().unwrap_or_default();
        let due_ms = record.due_ms(request.state, &issuer);
        table.row([
            name,
            if issuer == Issuer::Cluster { "cluster" } else { "acme" }.to_owned(),
            if due_ms == 0 { "ordering" } else { record.state() }.to_owned(),
            record.issued.as_ref().map(|issued| rfc3339(issued.until_ms)).unwrap_or_default(),
            if due_ms == 0 { String::new() } else { rfc3339(due_ms) },
            record.failure.as_ref().map(|failure| failure.reason.to_string()).unwrap_or_default(),
        ]);
    }
    Ok(table.print())
}
