//! Measures the write outage when the leader dies. The load is open-loop: every few milliseconds another client starts
//! a write through a surviving node, whether or not earlier writes have completed.

use crate::load::{Client, Contender, Task, in_namespace};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

const WRITE_INTERVAL: Duration = Duration::from_millis(10);
/// The number of clients, which bounds the writes in flight.
const CLIENTS: usize = 256;
/// The time under load before the leader is killed.
const LEAD_TIME: Duration = Duration::from_secs(1);
/// The measurement ends once this many writes that started after the kill have succeeded.
const RECOVERED_WRITES: usize = 50;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
struct WriteLog {
    /// The completion times of the successful writes.
    times: Vec<Instant>,
    killed_at: Option<Instant>,
    /// The successful writes that started after the kill.
    recovered: usize,
    refused: usize,
}

/// Kills the leader by calling `kill_leader`. Returns the longest time without a successful write, and the number of
/// rejected writes.
pub fn measure_outage<P: Contender>(
    peer: &P,
    namespace: &str,
    at: usize,
    kill_leader: impl FnOnce() + Send,
) -> (Duration, usize) {
    in_namespace(namespace, || async {
        let clients = peer.connect(at, Task::Write, CLIENTS).await.unwrap();
        let idle = Rc::new(RefCell::new(VecDeque::from(clients)));
        let written = Rc::new(RefCell::new(WriteLog::default()));
        let started = Instant::now();
        let mut kill_leader = Some(kill_leader);
        let mut ticks = tokio::time::interval(WRITE_INTERVAL);
        while written.borrow().recovered < RECOVERED_WRITES {
            ticks.tick().await;
            assert!(started.elapsed() < RECOVERY_TIMEOUT, "{}: writes did not recover", peer.name());
            if started.elapsed() >= LEAD_TIME
                && let Some(kill_leader) = kill_leader.take()
            {
                written.borrow_mut().killed_at = Some(Instant::now());
                kill_leader();
            }
            // All clients may be waiting for responses.
            let Some(mut client) = idle.borrow_mut().pop_front() else { continue };
            let (idle, written) = (idle.clone(), written.clone());
            tokio::task::spawn_local(async move {
                let sent = Instant::now();
                let done = client.operate().await;
                let mut written = written.borrow_mut();
                match done {
                    Ok(()) => {
                        written.times.push(Instant::now());
                        written.recovered += usize::from(written.killed_at.is_some_and(|killed_at| sent > killed_at));
                    }
                    Err(_) => written.refused += 1,
                }
                idle.borrow_mut().push_back(client);
            });
        }
        let written = written.borrow();
        let last = Instant::now();
        let from = written.killed_at.unwrap_or(last);
        // Measure from the last success before the kill.
        let before = written.times.iter().copied().filter(|time| *time <= from).max().unwrap_or(from);
        let times: Vec<Instant> =
            std::iter::once(before).chain(written.times.iter().copied().filter(|time| *time > from)).collect();
        let longest = times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
        (longest, written.refused)
    })
}
