//! Warns before the user's certificate expires, which would end scripts and mounts without notice.

use blixard_command::output::warn;
use blixard_ninep::identity::Identity;
use blixard_text::time::rfc3339;
use blixard_util::clock::system_millis;
use std::path::Path;

const DAY_MS: u64 = 86_400_000;
const NOTICE_MS_MAX: u64 = 30 * DAY_MS;
/// A shorter certificate, as from `blixard login`, is meant to expire.
const LIFETIME_MS_MIN: u64 = 7 * DAY_MS;

/// None stands for the default identity.
pub(crate) fn warn_if_near(path: Option<&Path>) {
    let path = path.map_or_else(Identity::default_path, Path::to_owned);
    // The connection reports an identity that is unreadable or has expired.
    let (Ok(identity), Ok(now_ms)) = (Identity::read(&path), system_millis()) else { return };
    let certificate = identity.cert_info();
    if is_near(certificate.issued_ms, certificate.expires_ms, now_ms) {
        warn(format!(
            "the identity {} expires at {}; on a voter, 'blixard ca issue USER' writes a new one",
            path.display(),
            rfc3339(certificate.expires_ms)
        ));
    }
}

fn is_near(issued_ms: u64, expires_ms: u64, now_ms: u64) -> bool {
    let lifetime_ms = expires_ms.saturating_sub(issued_ms);
    lifetime_ms >= LIFETIME_MS_MIN && expires_ms.saturating_sub(now_ms) <= NOTICE_MS_MAX.min(lifetime_ms / 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_end_of_a_long_certificate_is_announced() {
        for (days, today, expected) in
            [(365, 334, false), (365, 336, true), (30, 26, false), (30, 28, true), (1, 1, false)]
        {
            assert_eq!(is_near(0, days * DAY_MS, today * DAY_MS), expected, "day {today} of {days}");
        }
    }
}
