//! How an append waits a moment for those whom the last one has answered: many of them write again at once. Without it those who write together
//! fall into groups that wait for each other, and there are more appends than need be.
//!
//! Strangers, who come when they like, lose by it. Nothing that is seen of one append tells which they are, so both ways are tried, and the one that
//! brings more entries into the log is kept until the next trial.

use crate::engine::log::BATCH_RECORDS_MAX;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Nobody waits for fewer than so many: it would cost them more than another append.
const WRITERS_MIN: usize = 8;
/// How long it is waited for them, in appends as long as the last one: they are to be answered, to write again, and to be read.
const LINGER_FACTOR: u32 = 4;
/// And at most.
const LINGER_MAX: Duration = Duration::from_millis(15);
/// After so many appends all are waited for again, if some had not come; twice as many each time that they don't.
const BACKOFF_APPENDS: std::ops::RangeInclusive<u32> = 2..=64;

/// Those who write at a time.
pub(crate) struct GroupCommit {
    deadline: Instant,
    /// How many came in time when not all did.
    target_size: usize,
    /// For so many appends more that is enough.
    backoff_left: u32,
    /// And so many the next time.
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

    /// Takes more from the queue, until all have come who are due or the time for that is over. `peak`: so many waited for an answer at once since the
    /// last append began.
    pub(crate) async fn linger<T>(&mut self, queue: &mut mpsc::Receiver<T>, batch: &mut Vec<T>, peak: usize) {
        let expected = peak.min(self.target_size);
        if self.selector.lingers && expected >= WRITERS_MIN && batch.len() < expected {
            let fill =
                async { while batch.len() < expected && queue.recv_many(batch, expected - batch.len()).await > 0 {} };
            // One timer for all who come: each wakes the runtime for a look at it.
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

    /// An append that was begun then has ended.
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

/// So many appends tell how good a way is.
const SAMPLE_APPENDS: u32 = 32;
/// The better way is kept for so many times as long before the other one is tried again: longer each time that it is no better.
const HOLD_SAMPLES: std::ops::RangeInclusive<u32> = 8..=64;
/// To wait is to bring so much more, or nobody is kept waiting: those who write at their own pace write as much either way.
const GAIN_MIN: f64 = 1.05;
/// Where nothing comes for so many appends' time, nobody writes.
const IDLE_FACTOR: u32 = 8;

/// Which way is better.
struct ModeSelector {
    /// The way that is gone now.
    lingers: bool,
    /// Entries a second that were appended without waiting, and with it.
    rates: (f64, f64),
    /// Entries that are being appended; None: fewer write than anybody waits for, and there is nothing to find out.
    in_flight: Option<usize>,
    /// What has been appended since this way was measured last: entries, in so many appends and so much time.
    entries: usize,
    appends: u32,
    time: Duration,
    /// The end of the last append.
    last_completed: Instant,
    /// For so long this way is kept; none: it is being tried.
    samples_left: u32,
    hold_samples: u32,
    /// The other way was better the last time: a disk's whim, if it is not so once more.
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

    /// So many entries are appended next, when so many wait at once.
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
    use crate::engine::commit::pending::Waiters;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    const APPEND_TIME: Duration = Duration::from_millis(4);
    const APPENDS: u32 = 3_200;
    /// An append that is over before those who think come back.
    const FAST_APPEND_TIME: Duration = Duration::from_millis(1);

    /// So many writers, each of whom writes again as soon as it is answered; every other one begins while the first append is under way. How
    /// many entries an append has, and how much longer it all takes than the appends.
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
            waiters.complete(batch.drain(..).map(|n| (n, (0, Ok(Vec::new())))));
            // The quickest of them are back before the append is over.
            tokio::task::yield_now().await;
            group_commit.appended(started);
            queue.recv_many(&mut batch, BATCH_RECORDS_MAX).await;
        }
        (entries as f64 / f64::from(APPENDS), start.elapsed() - APPEND_TIME * APPENDS)
    }

    /// So many clients, each of whom thinks for three appends' time or so before it writes: how many are answered in an append's time.
    async fn run_with_think_time(clients: usize, lingers: bool) -> f64 {
        let (sender, mut queue) = mpsc::channel(BATCH_RECORDS_MAX);
        let (waiters, newest) = (Arc::new(Waiters::default()), Arc::new(AtomicU64::new(0)));
        for index in 0..clients as u32 {
            let (sender, waiters, newest) = (sender.clone(), waiters.clone(), newest.clone());
            tokio::spawn(async move {
                for round in 0.. {
                    // Each time another while.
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
            waiters.complete(batch.drain(..).map(|n| (n, (0, Ok(Vec::new())))));
            group_commit.appended(started);
        }
        entries as f64 / f64::from(APPENDS)
    }

    #[tokio::test(start_paused = true)]
    async fn open_loop_clients_are_not_delayed() {
        for clients in [16, 64, 256] {
            let (with, without) = (run_with_think_time(clients, true).await, run_with_think_time(clients, false).await);
            assert!(with > without * 0.92, "{clients} clients: {with} entries in an append's time, and not {without}");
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
