//! For how long nobody's write succeeds when the leader dies: a write is begun every few milliseconds, each by another client, whether or
//! not the earlier ones have been answered, through a node that stays.

use crate::load::{Client, Contender, Task, in_namespace};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The pause between two writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
/// Clients: so many writes can be on their way before the first has to be answered.
const CLIENTS: usize = 256;
/// What goes well before the leader is ended.
const LEAD_TIME: Duration = Duration::from_secs(1);
/// So many writes that were begun after the end must have succeeded until it is over.
const RECOVERED_WRITES: usize = 50;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// What is known of the writes.
#[derive(Default)]
struct WriteLog {
    /// When a write succeeded.
    times: Vec<Instant>,
    killed_at: Option<Instant>,
    /// How many of those have succeeded that were begun after the end.
    recovered: usize,
    refused: usize,
}

/// The longest time without a success, and how many were refused meanwhile, when `kill_leader` ends the leader.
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
            assert!(started.elapsed() < RECOVERY_TIMEOUT, "{}: no write succeeds again", peer.name());
            if started.elapsed() >= LEAD_TIME
                && let Some(kill_leader) = kill_leader.take()
            {
                written.borrow_mut().killed_at = Some(Instant::now());
                kill_leader();
            }
            // All may be waiting for their answers.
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
        // The success before the end is the first that counts.
        let before = written.times.iter().copied().filter(|time| *time <= from).max().unwrap_or(from);
        let times: Vec<Instant> =
            std::iter::once(before).chain(written.times.iter().copied().filter(|time| *time > from)).collect();
        let longest = times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
        (longest, written.refused)
    })
}
