//! Detects a guest that dirties memory faster than it is sent, however much QEMU throttles it.

/// The most CPU time that QEMU can withhold.
pub(super) const THROTTLE_PERCENT_MAX: u8 = 99;
/// How many samples may show a new pass over memory without a gain, at full throttle.
const FUTILE_PASSES_MAX: u32 = 10;
/// The same at any lower throttle, which QEMU normally raises after two passes.
const FUTILE_PASSES_MAX_BELOW_FULL_THROTTLE: u32 = 60;

/// The progress at the current throttle. Counting passes instead of time suits any size of guest and link.
#[derive(Debug, Default)]
pub(super) struct Convergence {
    throttle_percent: u8,
    pass: u64,
    least_remaining_bytes: Option<u64>,
    futile_passes: u32,
}

impl Convergence {
    /// Takes a sample, about once a second.
    pub(super) fn record(&mut self, pass: u64, remaining_bytes: u64, throttle_percent: u8) {
        if throttle_percent > self.throttle_percent {
            *self = Convergence { throttle_percent, ..Convergence::default() };
        }
        if std::mem::replace(&mut self.pass, pass) == pass {
            return;
        }
        match self.least_remaining_bytes {
            Some(least) if least <= remaining_bytes => self.futile_passes += 1,
            _ => self.least_remaining_bytes = Some(remaining_bytes),
        }
    }

    pub(super) fn is_fully_throttled(&self) -> bool {
        self.throttle_percent >= THROTTLE_PERCENT_MAX
    }

    pub(super) fn has_failed(&self) -> bool {
        let limit = if self.is_fully_throttled() { FUTILE_PASSES_MAX } else { FUTILE_PASSES_MAX_BELOW_FULL_THROTTLE };
        self.futile_passes >= limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fails_at(sample: impl Fn(u64) -> (u64, u64, u8)) -> Option<u64> {
        let mut convergence = Convergence::default();
        (1..1000).find(|second| {
            let (pass, remaining_bytes, throttle_percent) = sample(*second);
            convergence.record(pass, remaining_bytes, throttle_percent);
            convergence.has_failed()
        })
    }

    #[test]
    fn only_repeated_passes_without_a_gain_fail() {
        assert_eq!(fails_at(|_| (1, 5000, 0)), None);
        assert_eq!(fails_at(|second| (second, 5000 - second, 99)), None);
        assert_eq!(fails_at(|second| (second, 5000, if second < 30 { 50 } else { 99 })), Some(40));
        assert_eq!(fails_at(|second| (second, 5000, 0)), Some(61));
    }
}
