//! The clocks of one simulated host. They drift within the lease's allowance. The wall clock also jumps and stops; the
//! boot clock never does, even across a suspend (clock_gettime(2)).

use crate::random::Random;
use crate::world::{Host, START_MS};
use std::sync::atomic::Ordering;

/// Keeps any two clocks within 1% of each other, which is the lease's drift allowance.
const DRIFT_PPM: u64 = 4_900;

#[derive(Debug)]
pub struct HostClocks {
    rate_ppm: u64,
    wall_us: u64,
    boot_us: u64,
    /// The boot clock time already passed on to the host's runtime.
    reported_ms: u64,
    frozen_until: u64,
}

impl HostClocks {
    pub fn new(random: &mut Random) -> HostClocks {
        // The wall clocks of a cluster are a few hundred milliseconds apart.
        let wall_us = START_MS * 1_000 + random.below(400_000);
        let mut clocks = HostClocks { rate_ppm: 1_000_000, wall_us, boot_us: 0, reported_ms: 0, frozen_until: 0 };
        if random.percent(70) {
            clocks.drift(random);
        }
        clocks
    }

    /// Advances the clocks by `dt_ms` of simulated time. Returns the whole milliseconds that elapsed on the host's own
    /// clock.
    pub fn advance(&mut self, now: u64, dt_ms: u64, host: &Host) -> u64 {
        let local_us = dt_ms * self.rate_ppm / 1_000;
        self.boot_us += local_us;
        if now >= self.frozen_until {
            self.wall_us += local_us;
        }
        host.boot_us.store(self.boot_us, Ordering::Relaxed);
        host.wall_ms.store(self.wall_us / 1_000, Ordering::Relaxed);
        let local_ms = self.boot_us / 1_000 - self.reported_ms;
        self.reported_ms += local_ms;
        local_ms
    }

    pub fn drift(&mut self, random: &mut Random) {
        self.rate_ppm = 1_000_000 - DRIFT_PPM + random.below(2 * DRIFT_PPM);
    }

    pub fn jump(&mut self, by_ms: i64) {
        self.wall_us = self.wall_us.saturating_add_signed(by_ms * 1_000);
    }

    pub fn freeze(&mut self, until: u64) {
        self.frozen_until = until;
    }
}
