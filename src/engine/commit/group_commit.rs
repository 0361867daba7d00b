//! Group commit: delay an append briefly so that concurrent writers share one fsync.
//!
//! Closed-loop clients write again as soon as they get a reply. Without a linger they split into groups that wait for
//! each other, which causes extra appends.
//!
//! Lingering hurts open-loop clients. A single append does not show which kind is writing, so both modes are measured,
//! and the one with the higher throughput is kept until the next trial.

use blixard_engine_log::BATCH_RECORDS_MAX;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Below this many writers, lingering costs more than another append.
const WRITERS_MIN: usize = 8;
/// The linger time, as a multiple of the last append's duration. It must cover the reply and the writer's next request.
const LINGER_FACTOR: u32 = 4;
const LINGER_MAX: Duration = Duration::from_millis(15);
/// After a linger times out, the target batch size stays reduced for this many appends. The count doubles with each
/// consecutive timeout.
const BACKOFF_APPENDS: std::ops::RangeInclusive<u32> = 2..=64;

/// Decides how long to linger before each append.
pub(crate) struct GroupCommit {
    deadline: Instant,
    /// The target batch size. After a timeout, it is the number of entries that arrived in time.
    target_size: usize,
    /// Appends left before the target is reset.
    backoff_left: u32,
    /// The value of `backoff_left` after the next timeout.
    next_backoff: u32,
    selector: ModeSelector,
}

impl GroupCommit {
    pub(crate) fn new() -> GroupCommit {
        let now = Instant::now();
        let next_backoff = *BACKOFF_APPENDS.start();
        GroupCommit {
            deadline: now,
            target_size: BATCH_RECORDS_MAX,
            backoff_left: 0,
            next_backoff,
            selector: ModeSelector::new(now),
        }
    }

    /// Receives more entries until the expected number has arrived or the deadline passes. `peak` is the most
    /// submitters that waited at once since the last append started.
    pub(crate) async fn linger<T>(&mut self, queue: &mut mpsc::Receiver<T>, batch: &mut Vec<T>, peak: usize) {
        let expected = peak.min(self.target_size);
        if self.selector.lingers && expected >= WRITERS_MIN && batch.len() < expected {
            let fill =
                async { while batch.len() < expected && queue.recv_many(batch, expected - batch.len()).await > 0 {} };
            // Use one timer for the whole batch, because registering each timer wakes the runtime.
            let _in_time = tokio::time::timeout_at(self.deadline, fill).await;
            if batch.len() < expected {
                (self.target_size, self.backoff_left) = (batch.len(), self.next_backoff);
                self.next_backoff = (self.next_backoff * 2).min(*BACKOFF_APPENDS.end());
            } else if expected == peak {
                self.next_backoff = *BACKOFF_APPENDS.start();
            }
        }
        self.selector.start_append(batch.len(), peak);
    }

    /// Records the completion of an append.
    pub(crate) fn appended(&mut self, started: Instant) {
        let (now, append_time) = (Instant::now(), started.elapsed());
        self.deadline = now + (append_time * LINGER_FACTOR).min(LINGER_MAX);
        self.backoff_left = self.backoff_left.saturating_sub(1);
        if self.backoff_left == 0 {
            self.target_size = BATCH_RECORDS_MAX;
        }
        self.selector.appended(now, append_time);
    }
}

/// The number of appends in one throughput sample.
const SAMPLE_APPENDS: u32 = 32;
/// How many samples the better mode is kept for before the next trial. The count doubles each time the other mode
/// loses.
const HOLD_SAMPLES: std::ops::RangeInclusive<u32> = 8..=64;
/// Lingering must improve throughput by this factor. Open-loop clients have the same throughput in both modes, so a tie
/// means no lingering.
const GAIN_MIN: f64 = 1.05;
/// A gap longer than this many append durations counts as idle, and is not measured.
const IDLE_FACTOR: u32 = 8;

/// Measures throughput with and without lingering, and picks the better mode.
struct ModeSelector {
    /// The current mode.
    lingers: bool,
    /// Entries per second without lingering, and with it.
    rates: (f64, f64),
    /// The size of the append in flight. `None` if there are too few writers for it to be measured.
    in_flight: Option<usize>,
    /// The current sample: `entries` in `appends` appends, over `time`.
    entries: usize,
    appends: u32,
    time: Duration,
    /// When the last append completed.
    last_completed: Instant,
    /// Samples left in this mode. 0 means that the mode is on trial.
    samples_left: u32,
    hold_samples: u32,
    /// The other mode won the last trial. It must win twice in a row, because disk latency is noisy.
    needs_confirmation: bool,
}

impl ModeSelector {
    fn new(last_completed: Instant) -> ModeSelector {
        ModeSelector {
            lingers: true,
            rates: (0.0, 0.0),
            in_flight: None,
            entries: 0,
            appends: 0,
            time: Duration::ZERO,
            last_completed,
            samples_left: 1,
            hold_samples: *HOLD_SAMPLES.start(),
            needs_confirmation: false,
        }
    }

    /// Records the size of the next append. `peak` is the number of concurrent submitters.
    fn start_append(&mut self, entries: usize, peak: usize) {
        self.in_flight = (peak >= WRITERS_MIN).then_some(entries);
    }

    fn appended(&mut self, now: Instant, append_time: Duration) {
        let since = now - std::mem::replace(&mut self.last_completed, now);
        let Some(entries) = self.in_flight.take().filter(|_| since <= append_time * IDLE_FACTOR) else { return };
        (self.entries, self.appends, self.time) = (self.entries + entries, self.appends + 1, self.time + since);
        if self.appends == SAMPLE_APPENDS {
            let rate = self.entries as f64 / self.time.as_secs_f64();
            *(if self.lingers { &mut self.rates.1 } else { &mut self.rates.0 }) = rate;
            (self.entries, self.appends, self.time) = (0, 0, Duration::ZERO);
            self.choose();
        }
    }

    fn choose(&mut self) {
        match self.samples_left {
            0 => {
                let is_better = (self.rates.1 > self.rates.0 * GAIN_MIN) == self.lingers;
                if is_better && self.needs_confirmation {
                    (self.samples_left, self.hold_samples, self.needs_confirmation) =
                        (*HOLD_SAMPLES.start(), *HOLD_SAMPLES.start(), false);
                    return;
                }
                self.hold_samples = (self.hold_samples * 2).min(*HOLD_SAMPLES.end());
                (self.lingers, self.needs_confirmation) = (!self.lingers, is_better);
                self.samples_left = if is_better { 1 } else { self.hold_samples };
            }
            1 => (self.lingers, self.samples_left) = (!self.lingers, 0),
            _ => self.samples_left -= 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commit::pending::{Receipt, Waiters};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    const APPEND_TIME: Duration = Duration::from_millis(4);
    const APPENDS: u32 = 3_200;
    /// An append that is shorter than the clients' think time.
    const FAST_APPEND_TIME: Duration = Duration::from_millis(1);

    /// Runs closed-loop writers, half of which start during the first append. Returns the mean batch size and the total
    /// time spent lingering.
    async fn run_closed_loop(writers: usize) -> (f64, Duration) {
        let (sender, mut queue) = mpsc::channel(BATCH_RECORDS_MAX);
        let (waiters, newest) = (Arc::new(Waiters::default()), Arc::new(AtomicU64::new(0)));
        for index in 0..writers {
            let (sender, waiters, newest) = (sender.clone(), waiters.clone(), newest.clone());
            tokio::spawn(async move {
                tokio::time::sleep(APPEND_TIME / 2 * (index as u32 % 2)).await;
                loop {
                    let n = newest.fetch_add(1, Ordering::Relaxed);
                    let reply = waiters.add(n);
                    if sender.send(n).await.is_err() || reply.await.is_err() {
                        return;
                    }
                }
            });
        }
        let (mut group_commit, mut batch, mut entries) = (GroupCommit::new(), Vec::new(), 0);
        queue.recv_many(&mut batch, BATCH_RECORDS_MAX).await;
        let start = Instant::now();
        for _ in 0..APPENDS {
            group_commit.linger(&mut queue, &mut batch, waiters.take_peak()).await;
            let started = Instant::now();
            tokio::time::sleep(APPEND_TIME).await;
            entries += batch.len();
            waiters.complete(batch.drain(..).map(|n| (n, Receipt::applied(Ok(Vec::new())))));
            // The fastest writers resubmit before the append completes.
            tokio::task::yield_now().await;
            group_commit.appended(started);
            queue.recv_many(&mut batch, BATCH_RECORDS_MAX).await;
        }
        (entries as f64 / f64::from(APPENDS), start.elapsed() - APPEND_TIME * APPENDS)
    }

    /// Runs clients that think for about three append durations before each write. Returns the entries per append
    /// duration.
    async fn run_with_think_time(clients: usize, lingers: bool) -> f64 {
        let (sender, mut queue) = mpsc::channel(BATCH_RECORDS_MAX);
        let (waiters, newest) = (Arc::new(Waiters::default()), Arc::new(AtomicU64::new(0)));
        for index in 0..clients as u32 {
            let (sender, waiters, newest) = (sender.clone(), waiters.clone(), newest.clone());
            tokio::spawn(async move {
                for round in 0.. {
                    // Vary the think time.
                    tokio::time::sleep(FAST_APPEND_TIME * ((index * 37 + round * 61) % 7)).await;
                    let n = newest.fetch_add(1, Ordering::Relaxed);
                    let reply = waiters.add(n);
                    if sender.send(n).await.is_err() || reply.await.is_err() {
                        return;
                    }
                }
            });
        }
        let (mut group_commit, mut batch, mut entries) = (GroupCommit::new(), Vec::new(), 0);
        let start = Instant::now();
        while start.elapsed() < FAST_APPEND_TIME * APPENDS && queue.recv_many(&mut batch, BATCH_RECORDS_MAX).await > 0 {
            let peak = waiters.take_peak();
            if lingers {
                group_commit.linger(&mut queue, &mut batch, peak).await;
            }
            let started = Instant::now();
            tokio::time::sleep(FAST_APPEND_TIME).await;
            entries += batch.len();
            waiters.complete(batch.drain(..).map(|n| (n, Receipt::applied(Ok(Vec::new())))));
            group_commit.appended(started);
        }
        entries as f64 / f64::from(APPENDS)
    }

    #[tokio::test(start_paused = true)]
    async fn open_loop_clients_are_not_delayed() {
        for clients in [16, 64, 256] {
            let (with, without) = (run_with_think_time(clients, true).await, run_with_think_time(clients, false).await);
            assert!(
                with > without * 0.92,
                "{clients} clients: {with} entries per append duration with lingering, {without} without"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn many_writers_share_appends_and_few_writers_never_linger() {
        let (entries, waited) = run_closed_loop(64).await;
        assert!(entries > 61.0, "{entries} of 64 writers share an append");
        assert!(waited <= APPEND_TIME, "{waited:?}");
        assert_eq!(run_closed_loop(1).await, (1.0, Duration::ZERO));
        assert_eq!(run_closed_loop(3).await.1, Duration::ZERO);
    }
}
