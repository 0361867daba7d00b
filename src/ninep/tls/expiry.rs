//! When a node's certificate and its CA expire, when to renew them, and the warning if that has not happened.

use super::cert_info::CertInfo;
use blixard_text::time::rfc3339;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// A certificate is renewed in the last third of its validity, but no earlier than this before its end.
const RENEWAL_MS_MAX: u64 = 365 * DAY_MS;
/// The CA's certificate is renewed a year before any node certificate that ends with it is due.
const AUTHORITY_RENEWAL_MS: u64 = 2 * RENEWAL_MS_MAX;
/// The warning starts after this fraction of the time for renewal has passed.
const WARNING_DIVISOR: u64 = 2;

/// The validity of a node's certificate and of its CA, in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Expiry {
    issued_ms: u64,
    pub certificate_ms: u64,
    pub authority_ms: u64,
}

impl Expiry {
    /// `authority_ms` is the end of the CA's newest certificate.
    pub fn new(certificate: &CertInfo, authority_ms: u64) -> Expiry {
        Expiry { issued_ms: certificate.issued_ms, certificate_ms: certificate.expires_ms, authority_ms }
    }

    fn renewal_ms(&self) -> u64 {
        (self.certificate_ms.saturating_sub(self.issued_ms) / 3).min(RENEWAL_MS_MAX)
    }

    /// Whether the node needs a new certificate. That also brings it the CA's newest one.
    pub fn is_due(&self, now_ms: u64) -> bool {
        self.certificate_ms.saturating_sub(now_ms) <= self.renewal_ms()
            || self.authority_ms.saturating_sub(now_ms) <= RENEWAL_MS_MAX
    }

    /// Whether a holder of the CA's key should renew the CA's certificate.
    pub fn is_authority_due(&self, now_ms: u64) -> bool {
        self.authority_ms.saturating_sub(now_ms) <= AUTHORITY_RENEWAL_MS
    }

    /// The warning for the operator, if a renewal is overdue.
    pub fn warning(&self, now_ms: u64) -> Option<String> {
        let is_within = |end_ms: u64, renewal_ms: u64| end_ms.saturating_sub(now_ms) <= renewal_ms / WARNING_DIVISOR;
        let end = |end_ms| format!("{} at {}", if end_ms < now_ms { "expired" } else { "expires" }, rfc3339(end_ms));
        let certificate = is_within(self.certificate_ms, self.renewal_ms())
            .then(|| format!("this node's certificate {}", end(self.certificate_ms)));
        let authority = is_within(self.authority_ms, RENEWAL_MS_MAX)
            .then(|| format!("the CA's certificate {}", end(self.authority_ms)));
        let ending: Vec<String> = certificate.into_iter().chain(authority).collect();
        (!ending.is_empty()).then(|| {
            format!(
                "{}, and renewal has not succeeded: see the daemon's log, or replace ca/node.pem with one from \
                 'blixard ca issue NAME --node NUMBER --host HOST' on a voter",
                ending.join(" and ")
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first days on which renewal is due and on which there is a warning, and that warning.
    fn first_days(certificate_days: u64, authority_days: u64) -> (u64, u64, String) {
        let expiry =
            Expiry { issued_ms: 0, certificate_ms: certificate_days * DAY_MS, authority_ms: authority_days * DAY_MS };
        let due = (0..).find(|day| expiry.is_due(day * DAY_MS)).unwrap();
        let (warned, warning) = (0..).find_map(|day| Some((day, expiry.warning(day * DAY_MS)?))).unwrap();
        (due, warned, warning)
    }

    #[test]
    fn renewal_precedes_the_warning_which_precedes_expiry() {
        for (certificate, authority, due, warned, start) in [
            (3_650, 3_651, 3_285, 3_468, "this node's certificate expires at 1979-12-30"),
            (30, 3_651, 20, 25, "this node's certificate expires at 1970-01-31"),
            // Earlier releases issued certificates that outlive their CA.
            (5_000, 3_650, 3_285, 3_468, "the CA's certificate expires at 1979-12-30"),
        ] {
            let first = first_days(certificate, authority);
            assert_eq!((first.0, first.1), (due, warned));
            assert!(first.2.starts_with(start), "{}", first.2);
        }
    }
}
