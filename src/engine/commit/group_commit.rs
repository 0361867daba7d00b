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
const CROWD_MIN: usize = 8;
/// How long it is waited for them, in appends as long as the last one: they are to be answered, to write again, and to be read.
const WITHIN: u32 = 4;
/// And at most.
const WITHIN_MAX: Duration = Duration::from_millis(15);
/// After so many appends all are waited for again, if some had not come; twice as many each time that they don't.
const MISSED_FOR: std::ops::RangeInclusive<u32> = 2..=64;

/// Those who write at a time.
pub(crate) struct Crowd {
    until: Instant,
    /// How many came in time when not all did.
    size: usize,
    /// For so many appends more that is enough.
    missed: u32,
    /// And so many the next time.
    missed_for: u32,
    trial: Trial,
}

impl Crowd {
    pub(crate) fn new() -> Crowd {
        let now = Instant::now();
        let missed_for = *MISSED_FOR.start();
        Crowd { until: now, size: BATCH_RECORDS_MAX, missed: 0, missed_for, trial: Trial::new(now) }
    }

    /// Takes more from the queue, until all have come who are due or the time for that is over. `peak`: so many waited for an answer at once since the
    /// last append began.
    pub(crate) async fn gather<T>(&mut self, queue: &mut mpsc::Receiver<T>, taken: &mut Vec<T>, peak: usize) {
        let due = peak.min(self.size);
        if self.trial.waits && due >= CROWD_MIN && taken.len() < due {
            let all = async { while taken.len() < due && queue.recv_many(taken, due - taken.len()).await > 0 {} };
            // One timer for all who come: each wakes the runtime for a look at it.
            let _in_time = tokio::time::timeout_at(self.until, all).await;
            if taken.len() < due {
                (self.size, self.missed) = (taken.len(), self.missed_for);
                self.missed_for = (self.missed_for * 2).min(*MISSED_FOR.end());
            } else if due == peak {
                self.missed_for = *MISSED_FOR.start();
            }
        }
        self.trial.append(taken.len(), peak);
    }

    /// An append that was begun then has ended.
    pub(crate) fn appended(&mut self, begun: Instant) {
        let (now, append) = (Instant::now(), begun.elapsed());
        self.until = now + (append * WITHIN).min(WITHIN_MAX);
        self.missed = self.missed.saturating_sub(1);
        if self.missed == 0 {
            self.size = BATCH_RECORDS_MAX;
        }
        self.trial.appended(now, append);
    }
}

/// So many appends tell how good a way is.
const TRIAL: u32 = 32;
/// The better way is kept for so many times as long before the other one is tried again: longer each time that it is no better.
const KEPT_FOR: std::ops::RangeInclusive<u32> = 8..=64;
/// To wait is to bring so much more, or nobody is kept waiting: those who write at their own pace write as much either way.
const WORTH: f64 = 1.05;
/// Where nothing comes for so many appends' time, nobody writes.
const IDLE_AFTER: u32 = 8;

/// Which way is better.
struct Trial {
    /// The way that is gone now.
    waits: bool,
    /// Entries a second that were appended without waiting, and with it.
    rates: (f64, f64),
    /// Entries that are being appended; None: fewer write than anybody waits for, and there is nothing to find out.
    now: Option<usize>,
    /// What has been appended since this way was measured last: entries, in so many appends and so much time.
    entries: usize,
    appends: u32,
    time: Duration,
    /// The end of the last append.
    last: Instant,
    /// For so long this way is kept; none: it is being tried.
    left: u32,
    kept_for: u32,
    /// The other way was better the last time: a disk's whim, if it is not so once more.
    in_doubt: bool,
}

impl Trial {
    fn new(last: Instant) -> Trial {
        Trial {
            waits: true,
            rates: (0.0, 0.0),
            now: None,
            entries: 0,
            appends: 0,
            time: Duration::ZERO,
            last,
            left: 1,
            kept_for: *KEPT_FOR.start(),
            in_doubt: false,
        }
    }

    /// So many entries are appended next, when so many wait at once.
    fn append(&mut self, entries: usize, peak: usize) {
        self.now = (peak >= CROWD_MIN).then_some(entries);
    }

    fn appended(&mut self, now: Instant, append: Duration) {
        let since = now - std::mem::replace(&mut self.last, now);
        let Some(entries) = self.now.take().filter(|_| since <= append * IDLE_AFTER) else { return };
        (self.entries, self.appends, self.time) = (self.entries + entries, self.appends + 1, self.time + since);
        if self.appends == TRIAL {
            let rate = self.entries as f64 / self.time.as_secs_f64();
            *(if self.waits { &mut self.rates.1 } else { &mut self.rates.0 }) = rate;
            (self.entries, self.appends, self.time) = (0, 0, Duration::ZERO);
            self.choose();
        }
    }

    fn choose(&mut self) {
        match self.left {
            0 => {
                let is_better = (self.rates.1 > self.rates.0 * WORTH) == self.waits;
                if is_better && self.in_doubt {
                    (self.left, self.kept_for, self.in_doubt) = (*KEPT_FOR.start(), *KEPT_FOR.start(), false);
                    return;
                }
                self.kept_for = (self.kept_for * 2).min(*KEPT_FOR.end());
                (self.waits, self.in_doubt) = (!self.waits, is_better);
                self.left = if is_better { 1 } else { self.kept_for };
            }
            1 => (self.waits, self.left) = (!self.waits, 0),
            _ => self.left -= 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::commit::pending::Waiters;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    const APPEND: Duration = Duration::from_millis(4);
    const APPENDS: u32 = 3_200;
    /// An append that is over before those who think come back.
    const QUICK: Duration = Duration::from_millis(1);

    /// So many writers, each of whom writes again as soon as it is answered; every other one begins while the first append is under way. How
    /// many entries an append has, and how much longer it all takes than the appends.
    async fn load(writers: usize) -> (f64, Duration) {
        let (sender, mut queue) = mpsc::channel(BATCH_RECORDS_MAX);
        let (waiters, newest) = (Arc::new(Waiters::default()), Arc::new(AtomicU64::new(0)));
        for nth in 0..writers {
            let (sender, waiters, newest) = (sender.clone(), waiters.clone(), newest.clone());
            tokio::spawn(async move {
                tokio::time::sleep(APPEND / 2 * (nth as u32 % 2)).await;
                loop {
                    let n = newest.fetch_add(1, Ordering::Relaxed);
                    let answer = waiters.add(n);
                    if sender.send(n).await.is_err() || answer.await.is_err() {
                        return;
                    }
                }
            });
        }
        let (mut crowd, mut taken, mut entries) = (Crowd::new(), Vec::new(), 0);
        queue.recv_many(&mut taken, BATCH_RECORDS_MAX).await;
        let start = Instant::now();
        for _ in 0..APPENDS {
            crowd.gather(&mut queue, &mut taken, waiters.peak()).await;
            let begun = Instant::now();
            tokio::time::sleep(APPEND).await;
            entries += taken.len();
            waiters.complete(taken.drain(..).map(|n| (n, (0, Ok(Vec::new())))));
            // The quickest of them are back before the append is over.
            tokio::task::yield_now().await;
            crowd.appended(begun);
            queue.recv_many(&mut taken, BATCH_RECORDS_MAX).await;
        }
        (entries as f64 / f64::from(APPENDS), start.elapsed() - APPEND * APPENDS)
    }

    /// So many clients, each of whom thinks for three appends' time or so before it writes: how many are answered in an append's time.
    async fn strangers(clients: usize, waits: bool) -> f64 {
        let (sender, mut queue) = mpsc::channel(BATCH_RECORDS_MAX);
        let (waiters, newest) = (Arc::new(Waiters::default()), Arc::new(AtomicU64::new(0)));
        for nth in 0..clients as u32 {
            let (sender, waiters, newest) = (sender.clone(), waiters.clone(), newest.clone());
            tokio::spawn(async move {
                for round in 0.. {
                    // Each time another while.
                    tokio::time::sleep(QUICK * ((nth * 37 + round * 61) % 7)).await;
                    let n = newest.fetch_add(1, Ordering::Relaxed);
                    let answer = waiters.add(n);
                    if sender.send(n).await.is_err() || answer.await.is_err() {
                        return;
                    }
                }
            });
        }
        let (mut crowd, mut taken, mut entries) = (Crowd::new(), Vec::new(), 0);
        let start = Instant::now();
        while start.elapsed() < QUICK * APPENDS && queue.recv_many(&mut taken, BATCH_RECORDS_MAX).await > 0 {
            let peak = waiters.peak();
            if waits {
                crowd.gather(&mut queue, &mut taken, peak).await;
            }
            let begun = Instant::now();
            tokio::time::sleep(QUICK).await;
            entries += taken.len();
            waiters.complete(taken.drain(..).map(|n| (n, (0, Ok(Vec::new())))));
            crowd.appended(begun);
        }
        entries as f64 / f64::from(APPENDS)
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_waits_for_strangers() {
        for clients in [16, 64, 256] {
            let (with, without) = (strangers(clients, true).await, strangers(clients, false).await);
            assert!(with > without * 0.92, "{clients} clients: {with} entries in an append's time, and not {without}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn those_who_write_together_share_appends_and_few_wait_for_nobody() {
        let (entries, waited) = load(64).await;
        assert!(entries > 61.0, "{entries} of 64 writers share an append");
        assert!(waited <= APPEND, "{waited:?}");
        assert_eq!(load(1).await, (1.0, Duration::ZERO));
        assert_eq!(load(3).await.1, Duration::ZERO);
    }
}
