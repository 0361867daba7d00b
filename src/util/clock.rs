//! The hybrid logical clock (Kulkarni et al., "Logical Physical Clocks", 2014).
//!
//! A timestamp has 64 bits: 48 of milliseconds (`l`) and 16 of counter (`c`). Each is greater than every timestamp
//! issued or observed before. `c` overflows into `l`, so more than 65,536 timestamps in one millisecond are not an
//! error.
//!
//! If the wall clock steps back or stops, time continues at half the speed of the monotonic clock until the wall clock
//! catches up. Otherwise every deadline would be delayed by the size of the step.
//!
//! A forward step of more than an hour is accepted only after it has persisted for ten minutes. Otherwise a briefly
//! wrong time server would expire everything that is retained for a day. The same holds for a start whose clock is
//! implausibly far beyond the log.
//!
//! Bounds: `l`, including the carry, is never more than the drift limit ahead of the latest physical time that this
//! clock has read (or resumed from; see [`HybridClock::resume`]). With the default limit, that allows 32 million
//! timestamps while physical time is stopped; further requests fail until it advances. An unreadable wall clock is an
//! error, with no fallback value.

use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicU64, Ordering};

/// The default limit on how far a timestamp may be ahead of the receiver's clock.
pub const DRIFT_MAX_MS: u64 = 500;
/// The largest value of the 48-bit physical part: the year 10889.
pub const MILLIS_MAX: u64 = (1 << 48) - 1;

/// A larger forward step of the wall clock is not accepted at once.
pub const FORWARD_STEP_MAX_MS: u64 = 3_600_000;
/// How long such a step must persist to be accepted.
const STEP_ACCEPT_DELAY_MS: u64 = 600_000;

/// A hybrid timestamp: 48 bits of milliseconds since the Unix epoch and a 16-bit counter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct HybridTime(pub u64);

impl HybridTime {
    /// The timestamp with this physical part and a counter of 0. Saturates at [`MILLIS_MAX`].
    pub fn from_millis(millis: u64) -> HybridTime {
        HybridTime(millis.min(MILLIS_MAX) << 16)
    }

    /// The physical part, in milliseconds since the Unix epoch.
    pub fn millis(self) -> u64 {
        self.0 >> 16
    }

    /// The logical part.
    pub fn counter(self) -> u16 {
        // The low 16 bits: the mask makes the conversion exact.
        u16::try_from(self.0 & 0xffff).unwrap_or(u16::MAX)
    }
}

/// The failure to issue or accept a timestamp.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClockError {
    #[error("cannot read the system clock: {0}")]
    Unreadable(String),
    /// The wall clock's reading does not fit in a timestamp.
    #[error("the system clock reads {0} ms since 1970, which is out of range; correct the clock")]
    OutOfRange(u64),
    /// A remote timestamp is ahead by more than the drift limit.
    #[error(
        "a timestamp is {ahead_ms} ms ahead of this host's clock, and the limit is {limit_ms} ms; synchronize the \
         clocks"
    )]
    TooFarAhead { ahead_ms: u64, limit_ms: u64 },
    /// Local timestamps reached the drift limit while physical time did not advance.
    #[error(
        "the system clock has stopped or was set back, and timestamps are {limit_ms} ms ahead of it; correct the clock"
    )]
    RunAhead { limit_ms: u64 },
}

/// The wall clock, in milliseconds since the Unix epoch. Fails before 1970 or beyond 64 bits.
pub fn system_millis() -> Result<u64, ClockError> {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let since = since.map_err(|_| ClockError::Unreadable("it is set before 1970".to_owned()))?;
    u64::try_from(since.as_millis()).map_err(|_| ClockError::OutOfRange(u64::MAX))
}

/// How the wall clock differs from a node's time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockSkew {
    pub wall_ms: u64,
    /// The physical part of the node's time.
    pub own_ms: u64,
    /// The node's time when it first saw the forward step that it has not accepted yet.
    pub held_since_ms: Option<u64>,
}

type WallClock = Box<dyn Fn() -> Result<u64, ClockError> + Send + Sync>;

/// A node's clock. Lock-free; share it by reference.
pub struct HybridClock {
    physical: WallClock,
    drift_max_ms: u64,
    /// The latest timestamp issued or observed.
    last: AtomicU64,
    /// The latest physical time that was read.
    physical_max_ms: AtomicU64,
    /// The monotonic time of that reading. It is written first, so that a concurrent reader never overestimates the
    /// time.
    physical_max_at: AtomicU64,
    /// The monotonic time at which a forward step that is not yet accepted was first seen; 0 if there is none.
    step_seen_at: AtomicU64,
    /// The monotonic clock, in milliseconds. Returns 0 if none is configured.
    monotonic: Box<dyn Fn() -> u64 + Send + Sync>,
}

impl std::fmt::Debug for HybridClock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HybridClock")
            .field("last", &self.last)
            .field("drift_max_ms", &self.drift_max_ms)
            .finish_non_exhaustive()
    }
}

impl HybridClock {
    /// Creates a clock from a wall clock that returns milliseconds since the Unix epoch.
    pub fn new(
        physical: impl Fn() -> Result<u64, ClockError> + Send + Sync + 'static,
        drift_max_ms: u64,
    ) -> HybridClock {
        HybridClock {
            physical: Box::new(physical),
            drift_max_ms,
            last: AtomicU64::new(0),
            physical_max_ms: AtomicU64::new(0),
            physical_max_at: AtomicU64::new(0),
            step_seen_at: AtomicU64::new(0),
            monotonic: Box::new(|| 0),
        }
    }

    /// Adds a monotonic clock, in milliseconds from any origin. Without one, time stops while the wall clock is behind.
    #[must_use]
    pub fn with_monotonic(self, monotonic: impl Fn() -> u64 + Send + Sync + 'static) -> HybridClock {
        HybridClock { monotonic: Box::new(monotonic), ..self }
    }

    /// Uses the system's wall clock and the default drift limit.
    pub fn system() -> HybridClock {
        HybridClock::new(system_millis, DRIFT_MAX_MS)
    }

    fn read(&self) -> Result<u64, ClockError> {
        let now_ms = (self.physical)()?;
        if now_ms > MILLIS_MAX {
            return Err(ClockError::OutOfRange(now_ms));
        }
        let now_ms = self.filter_forward_step(now_ms);
        // Record only a reading that is ahead of the extrapolated time, since extrapolation restarts from the recorded
        // reading.
        if now_ms > self.extrapolated_ms() {
            self.record_physical(now_ms);
        }
        Ok(now_ms)
    }

    /// Returns the wall clock's reading, or the expected time while a forward step is not yet accepted.
    fn filter_forward_step(&self, now_ms: u64) -> u64 {
        let (monotonic, newest_ms) = ((self.monotonic)(), self.physical_max_ms.load(Ordering::Acquire));
        let since_ms = monotonic.saturating_sub(self.physical_max_at.load(Ordering::Acquire));
        let expected_ms = newest_ms.saturating_add(since_ms);
        if monotonic == 0 || newest_ms == 0 || now_ms <= expected_ms.saturating_add(FORWARD_STEP_MAX_MS) {
            self.step_seen_at.store(0, Ordering::Relaxed);
            return now_ms;
        }
        let first = self.step_seen_at.compare_exchange(0, monotonic, Ordering::Relaxed, Ordering::Relaxed);
        let step_seen_at = first.map_or_else(|at| at, |_none| monotonic);
        if monotonic.saturating_sub(step_seen_at) < STEP_ACCEPT_DELAY_MS { expected_ms } else { now_ms }
    }

    fn record_physical(&self, physical_ms: u64) {
        self.physical_max_at.fetch_max((self.monotonic)(), Ordering::AcqRel);
        self.physical_max_ms.fetch_max(physical_ms, Ordering::AcqRel);
    }

    /// The latest physical time plus half of the monotonic time since.
    fn extrapolated_ms(&self) -> u64 {
        let newest_ms = self.physical_max_ms.load(Ordering::Acquire);
        let since_ms = (self.monotonic)().saturating_sub(self.physical_max_at.load(Ordering::Acquire));
        newest_ms.saturating_add(since_ms / 2).min(MILLIS_MAX)
    }

    /// The physical time, which keeps advancing even if the wall clock stepped back.
    fn read_advancing(&self) -> Result<u64, ClockError> {
        Ok(self.read()?.max(self.extrapolated_ms()))
    }

    /// Issues a timestamp (the paper's "send or local event").
    ///
    /// # Errors
    /// The wall clock is unreadable or out of range, or timestamps have run ahead of it by the drift limit.
    pub fn now(&self) -> Result<HybridTime, ClockError> {
        let physical_ms = self.read_advancing()?;
        let physical = HybridTime::from_millis(physical_ms).0;
        let next = |last: u64| {
            // Read this after `last`. The thread that advanced `last` had already recorded the physical time that
            // allowed it (ordered by the release and acquire on `last`), so a thread that was delayed here does not
            // fail spuriously.
            let newest_ms = self.extrapolated_ms().max(physical_ms);
            let limit = HybridTime::from_millis(newest_ms.saturating_add(self.drift_max_ms)).0 | 0xffff;
            Some(last.checked_add(1)?.max(physical)).filter(|next| *next <= limit)
        };
        match self.last.fetch_update(Ordering::AcqRel, Ordering::Acquire, next) {
            Ok(last) => Ok(HybridTime(last.saturating_add(1).max(physical))),
            Err(_) => Err(ClockError::RunAhead { limit_ms: self.drift_max_ms }),
        }
    }

    /// Observes a remote timestamp (the paper's "receive event"), so that later timestamps are greater.
    ///
    /// # Errors
    /// The timestamp is ahead of the wall clock by more than the drift limit. It is then ignored.
    pub fn observe(&self, stamp: HybridTime) -> Result<(), ClockError> {
        let ahead_ms = stamp.millis().saturating_sub(self.read()?);
        if ahead_ms > self.drift_max_ms {
            return Err(ClockError::TooFarAhead { ahead_ms, limit_ms: self.drift_max_ms });
        }
        self.last.fetch_max(stamp.0, Ordering::AcqRel);
        Ok(())
    }

    /// Resumes from the latest timestamp in the node's own log, however far the wall clock has stepped back since.
    ///
    /// Up to `downtime_max_ms` beyond it count as downtime. A wall clock that is further ahead has stepped forward.
    pub fn resume(&self, stamp: HybridTime, downtime_max_ms: u64) {
        // The next `now` reports a read error.
        if (self.physical)().is_ok_and(|wall_ms| wall_ms.saturating_sub(stamp.millis()) <= downtime_max_ms) {
            let _accepted = self.read();
        }
        self.record_physical(stamp.millis());
        self.last.fetch_max(stamp.0, Ordering::AcqRel);
    }

    /// Accepts a forward step without waiting.
    pub fn accept_step(&self) -> Result<(), ClockError> {
        let skew = self.skew()?;
        if skew.held_since_ms.is_some() {
            self.record_physical(skew.wall_ms);
        }
        Ok(())
    }

    pub fn skew(&self) -> Result<ClockSkew, ClockError> {
        let own_ms = self.read_advancing()?;
        let held_since_ms = match self.step_seen_at.load(Ordering::Relaxed) {
            0 => None,
            seen_at => Some(own_ms.saturating_sub((self.monotonic)().saturating_sub(seen_at))),
        };
        Ok(ClockSkew { wall_ms: (self.physical)()?, own_ms, held_since_ms })
    }

    /// The current time for display, without issuing a timestamp: the later of the last timestamp and the physical
    /// time.
    pub fn peek(&self) -> Result<HybridTime, ClockError> {
        Ok(self.last().max(HybridTime::from_millis(self.read_advancing()?)))
    }

    /// The latest timestamp issued or observed.
    pub fn last(&self) -> HybridTime {
        HybridTime(self.last.load(Ordering::Acquire))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::sync::Arc;

    /// A clock whose physical time the test sets.
    fn clock(start_ms: u64) -> (HybridClock, Arc<AtomicU64>) {
        let physical = Arc::new(AtomicU64::new(start_ms));
        let read = physical.clone();
        (HybridClock::new(move || Ok(read.load(Ordering::Relaxed)), DRIFT_MAX_MS), physical)
    }

    /// Like `clock`, with a monotonic clock that the test also sets.
    fn clock_with_monotonic(start_ms: u64) -> (HybridClock, Arc<AtomicU64>, Arc<AtomicU64>) {
        let ((clock, physical), monotonic) = (clock(start_ms), Arc::new(AtomicU64::new(77)));
        let read = monotonic.clone();
        (clock.with_monotonic(move || read.load(Ordering::Relaxed)), physical, monotonic)
    }

    #[test]
    fn a_clock_that_cannot_be_read_is_an_error() {
        let clock = HybridClock::new(|| Err(ClockError::Unreadable("broken".into())), DRIFT_MAX_MS);
        assert!(matches!(clock.now(), Err(ClockError::Unreadable(_))));
        let clock = HybridClock::new(|| Ok(u64::MAX), DRIFT_MAX_MS);
        assert!(matches!(clock.now(), Err(ClockError::OutOfRange(_))));
        assert_eq!(clock.last(), HybridTime(0));
    }

    #[test]
    fn peek_advances_without_issuing_a_timestamp() {
        let (clock, physical) = clock(1_000);
        let stamp = clock.now().unwrap();
        assert_eq!(clock.peek(), Ok(stamp));
        physical.store(2_000, Ordering::Relaxed);
        assert_eq!(clock.peek(), Ok(HybridTime::from_millis(2_000)));
        assert_eq!(clock.last(), stamp);
        physical.store(500, Ordering::Relaxed);
        assert_eq!(clock.peek(), Ok(HybridTime::from_millis(2_000)), "set back");
        let broken = HybridClock::new(|| Err(ClockError::Unreadable("broken".into())), DRIFT_MAX_MS);
        assert!(broken.peek().is_err());
    }

    #[test]
    fn timestamps_too_far_ahead_are_rejected() {
        let (clock, _) = clock(1_000_000);
        assert!(clock.observe(HybridTime::from_millis(1_000_500)).is_ok());
        let before = clock.last();
        let error = clock.observe(HybridTime::from_millis(1_000_501)).unwrap_err();
        assert_eq!(error, ClockError::TooFarAhead { ahead_ms: 501, limit_ms: 500 });
        assert_eq!(clock.last(), before, "a rejected timestamp changes nothing");
    }

    #[test]
    fn a_full_counter_carries_and_the_carry_is_bounded() {
        let (clock, physical) = clock(7);
        let mut last = clock.now().unwrap();
        for _ in 0..=u64::from(u16::MAX) {
            let next = clock.now().unwrap();
            assert!(next > last);
            last = next;
        }
        assert_eq!((last.millis(), last.counter()), (8, 0));
        clock.resume(HybridTime((8 + 500) << 16 | 0xffff), 0);
        clock.physical_max_ms.store(8, Ordering::Relaxed);
        assert_eq!(clock.now(), Err(ClockError::RunAhead { limit_ms: 500 }));
        assert_eq!(clock.last(), HybridTime((8 + 500) << 16 | 0xffff), "a rejected timestamp changes nothing");
        physical.store(9, Ordering::Relaxed);
        assert_eq!(clock.now(), Ok(HybridTime((9 + 500) << 16)), "it recovers when the wall clock advances");
    }

    #[test]
    fn timestamp_overflow_is_an_error() {
        let (clock, _) = clock(MILLIS_MAX);
        assert_eq!(clock.now(), Ok(HybridTime::from_millis(MILLIS_MAX)));
        clock.resume(HybridTime(u64::MAX), 0);
        assert_eq!(clock.now(), Err(ClockError::RunAhead { limit_ms: 500 }));
        assert!(clock.observe(HybridTime(u64::MAX)).is_ok());
        assert_eq!(clock.last(), HybridTime(u64::MAX));
    }

    #[test]
    fn the_physical_clock_steps_back_and_forward() {
        let (clock, physical) = clock(10_000_000);
        let first = clock.now().unwrap();
        physical.store(1_000, Ordering::Relaxed);
        assert_eq!(clock.now(), Ok(HybridTime(first.0 + 1)), "l is unchanged and c increments");
        // Remote timestamps are checked against the current wall clock.
        let ahead = clock.observe(HybridTime::from_millis(10_000_000)).unwrap_err();
        assert_eq!(ahead, ClockError::TooFarAhead { ahead_ms: 9_999_000, limit_ms: 500 });
        physical.store(10_000_001, Ordering::Relaxed);
        assert_eq!(clock.now(), Ok(HybridTime::from_millis(10_000_001)), "l is the physical time again");
    }

    #[test]
    fn time_advances_after_a_backward_step() {
        let (clock, physical, monotonic) = clock_with_monotonic(10_000_000);
        clock.now().unwrap();
        physical.store(9_000_000, Ordering::Relaxed);
        for seconds in 1..=2_u64 {
            monotonic.fetch_add(1_000, Ordering::Relaxed);
            assert_eq!(clock.now().unwrap().millis(), 10_000_000 + seconds * 500);
            assert_eq!(clock.peek().unwrap().millis(), 10_000_000 + seconds * 500);
        }
        // The wall clock advances too, and catches up after twice the size of the step.
        for second in 2..3_000 {
            monotonic.fetch_add(1_000, Ordering::Relaxed);
            physical.store(9_000_000 + second * 1_000, Ordering::Relaxed);
            let expected = (10_001_000 + (second - 1) * 500).max(9_000_000 + second * 1_000);
            assert_eq!(clock.now().map(HybridTime::millis), Ok(expected), "{second}");
        }
    }

    #[test]
    fn a_forward_step_is_accepted_once_it_persists() {
        let (clock, physical, monotonic) = clock_with_monotonic(10_000_000);
        let after = |monotonic_ms: u64, physical_ms: u64| {
            monotonic.fetch_add(monotonic_ms, Ordering::Relaxed);
            physical.store(physical_ms, Ordering::Relaxed);
            clock.now().unwrap().millis()
        };
        const YEAR_MS: u64 = 365 * 24 * 3_600_000;
        assert_eq!(after(0, 10_000_000), 10_000_000);
        assert_eq!(after(1_000, 13_500_000), 13_500_000, "a step of under an hour is accepted");
        assert_eq!(after(1_000, YEAR_MS), 13_501_000);
        assert_eq!(after(60_000, YEAR_MS + 60_000), 13_561_000);
        assert_eq!(after(1_000, 13_562_000), 13_562_000, "the wall clock is correct again");
        assert_eq!(after(1_000, YEAR_MS), 13_563_000);
        assert_eq!(after(599_999, YEAR_MS + 599_999), 14_162_999);
        assert_eq!(after(1, YEAR_MS + 600_000), YEAR_MS + 600_000);
        // Downtime is not treated as a forward step.
        let clock = HybridClock::new(|| Ok(YEAR_MS), DRIFT_MAX_MS).with_monotonic(|| 77);
        clock.resume(HybridTime::from_millis(10_000_000), YEAR_MS);
        assert_eq!(clock.now().unwrap().millis(), YEAR_MS);
    }

    #[test]
    fn a_start_far_beyond_the_log_is_a_forward_step() {
        let (clock, _, monotonic) = clock_with_monotonic(900_000_000);
        clock.resume(HybridTime::from_millis(1_000), FORWARD_STEP_MAX_MS);
        assert_eq!(clock.now().unwrap().millis(), 1_000);
        monotonic.fetch_add(5_000, Ordering::Relaxed);
        assert_eq!(clock.skew(), Ok(ClockSkew { wall_ms: 900_000_000, own_ms: 6_000, held_since_ms: Some(1_000) }));
        clock.accept_step().unwrap();
        assert_eq!(clock.skew(), Ok(ClockSkew { wall_ms: 900_000_000, own_ms: 900_000_000, held_since_ms: None }));
    }

    #[test]
    fn resume_accepts_a_timestamp_from_the_future() {
        let (clock, _) = clock(1_000);
        clock.resume(HybridTime::from_millis(3_600_000), 0);
        assert_eq!(clock.now().unwrap(), HybridTime(HybridTime::from_millis(3_600_000).0 + 1));
    }

    #[test]
    fn concurrent_timestamps_are_unique() {
        let (clock, _) = clock(5);
        let issued: std::sync::Mutex<Vec<HybridTime>> = std::sync::Mutex::default();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    let mine: Vec<_> = (0..2_000).map(|_| clock.now().unwrap()).collect();
                    issued.lock().unwrap().extend(mine);
                });
            }
        });
        let mut issued = issued.into_inner().unwrap();
        issued.sort_unstable();
        issued.dedup();
        assert_eq!(issued.len(), 8_000);
    }

    #[derive(Debug, Clone)]
    enum Step {
        /// The wall clock moves by this many milliseconds.
        Physical(i64),
        /// A timestamp is issued.
        Now,
        /// A remote timestamp arrives, with this offset from the wall clock and this counter.
        Observe(i64, u16),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            (-100_000_i64..100_000).prop_map(Step::Physical),
            Just(Step::Now),
            // Avoid a full counter, which is correctly an error at the drift limit.
            (-2_000_i64..2_000, 0_u16..60_000).prop_map(|(ms, c)| Step::Observe(ms, c)),
        ]
    }

    proptest! {
        #[test]
        fn monotonic_causal_bounded(steps in proptest::collection::vec(step(), 1..200)) {
            let (clock, physical) = clock(1_000_000_000);
            let (mut newest, mut physical_max) = (HybridTime(0), 0);
            for step in steps {
                let now_ms = physical.load(Ordering::Relaxed);
                match step {
                    Step::Physical(by) => physical.store(now_ms.saturating_add_signed(by), Ordering::Relaxed),
                    Step::Now => {
                        physical_max = physical_max.max(now_ms);
                        let stamp = clock.now().unwrap();
                        prop_assert!(stamp > newest, "monotonic and causal: {stamp:?} after {newest:?}");
                        prop_assert!(stamp.millis() >= now_ms, "never behind the physical clock");
                        prop_assert!(stamp.millis() <= physical_max + DRIFT_MAX_MS, "bounded");
                        newest = stamp;
                    }
                    Step::Observe(by, counter) => {
                        physical_max = physical_max.max(now_ms);
                        let stamp = HybridTime(now_ms.saturating_add_signed(by) << 16 | u64::from(counter));
                        let taken = clock.observe(stamp).is_ok();
                        prop_assert_eq!(taken, by <= DRIFT_MAX_MS as i64);
                        if taken {
                            newest = newest.max(stamp);
                        }
                    }
                }
            }
        }
    }
}
