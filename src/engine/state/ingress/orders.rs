//! When each certificate is ordered. New names in the cluster's domain share a CA's weekly limit.

use super::Issuer;
use crate::State;
use blixard_text::host;

/// Let's Encrypt allows 50 new names in a week for a registered domain, which may have other users too.
const LETS_ENCRYPT_BUDGET: u32 = 40;
const LETS_ENCRYPT_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/";
const WEEK_MS: u64 = 7 * 86_400_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedOrder {
    pub name: String,
    pub issuer: Issuer,
    /// Whether the name leads to a private VM. Other names that are due come first.
    pub is_private: bool,
    pub due_ms: u64,
    /// Whether the budget has postponed it.
    pub is_over_budget: bool,
}

impl State {
    /// The next order of each name that needs a certificate, by name. It scans all VMs.
    pub fn planned_orders(&self, now_ms: u64) -> Vec<PlannedOrder> {
        let first_issues = self.first_issues();
        let mut orders = Vec::new();
        for (name, issuer) in self.wanted_certificates() {
            let record = self.ingress.certificates.get(&name).cloned().unwrap_or_default();
            let is_private = self.site(&name).is_some_and(|site| !site.is_public);
            // A renewal does not count against a CA's limit.
            let is_new = !record.issued.as_ref().is_some_and(|issued| issued.issuer == issuer);
            let mut room_ms = 0;
            if let Some(budget) = self.acme_budget()
                && is_new
                && issuer != Issuer::Cluster
                && self.is_in_domain(&name)
            {
                // Private names leave half of the budget to public ones.
                room_ms = room_at_ms(&first_issues, if is_private { budget / 2 } else { budget });
            }
            let own_ms = record.due_ms(self, &issuer);
            let is_over_budget = room_ms > own_ms.max(now_ms);
            let due_ms = if is_over_budget { room_ms } else { own_ms };
            orders.push(PlannedOrder { name, issuer, is_private, due_ms, is_over_budget });
        }
        orders
    }

    /// How many names in the domain may get their first certificate within a week. None is no limit.
    pub fn acme_budget(&self) -> Option<u32> {
        let is_lets_encrypt = self.settings().acme.as_ref()?.starts_with(LETS_ENCRYPT_DIRECTORY);
        self.settings().acme_budget.or(is_lets_encrypt.then_some(LETS_ENCRYPT_BUDGET))
    }

    fn is_in_domain(&self, name: &str) -> bool {
        self.settings().domain.as_ref().is_some_and(|domain| host::below(name, domain).is_some())
    }

    /// When the names in the domain got their first certificates from the current CA, newest first.
    fn first_issues(&self) -> Vec<u64> {
        let issuer = self.settings().acme.clone().map(Issuer::Acme);
        let mut times = Vec::new();
        for (name, record) in &self.ingress.certificates {
            if let Some(issued) = &record.issued
                && Some(&issued.issuer) == issuer.as_ref()
                && self.is_in_domain(name)
            {
                times.push(issued.first_from_ms.unwrap_or(issued.from_ms));
            }
        }
        times.sort_unstable_by(|one, other| other.cmp(one));
        times
    }
}

/// From this time on, the past week has fewer issues than `allowed`.
fn room_at_ms(newest_first: &[u64], allowed: u32) -> u64 {
    let oldest_counted = newest_first.get(allowed.saturating_sub(1) as usize);
    oldest_counted.map_or(0, |issued_ms| issued_ms.saturating_add(WEEK_MS))
}
