//! Clients that make jobs, and what they were told of each: their own record, with which every node is compared in the end.

use super::lab::{NAMES, Node, await_convergence, wait_for};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// Between two writes of a client. The nodes are to have something of the machine, too, and of three clients one mostly has a write under way.
const PAUSE: Duration = Duration::from_millis(20);
/// It may have been done or not: the node does not know, or died before it could say. With any other error nothing was done.
const UNKNOWN_OUTCOME: [Errno; 6] =
    [Errno::TIMEDOUT, Errno::IO, Errno::NOTCONN, Errno::CONNABORTED, Errno::NODEV, Errno::INTR];

/// What clients have been told. What they were refused is not in it, and must be nowhere.
#[derive(Default)]
pub struct WriteOutcomes {
    pub acknowledged: BTreeSet<String>,
    pub unknown: BTreeSet<String>,
}

impl WriteOutcomes {
    /// Makes a job for another day, in one write(2). Its command is this name, and it has neither a name nor a key of its own: nothing but the log
    /// keeps one from being made twice. True: it was acknowledged.
    fn create_job(&mut self, new: &Path, name: String) -> bool {
        let line = format!("at=24h argv={name}\n");
        // Nothing is done by an open.
        let Ok(mut file) = File::options().write(true).open(new) else { return false };
        match file.write(line.as_bytes()) {
            Ok(count) => {
                assert_eq!(count, line.len());
                self.acknowledged.insert(name)
            }
            Err(error) => {
                if UNKNOWN_OUTCOME.iter().any(|errno| error.raw_os_error() == Some(errno.raw_os_error())) {
                    self.unknown.insert(name);
                }
                false
            }
        }
    }
}

/// Makes so many jobs through one node, or tries to.
pub fn write_jobs(node: &Node, client: &str, count: usize) -> WriteOutcomes {
    let (mut record, new) = (WriteOutcomes::default(), node.path("jobs/new"));
    for n in 0..count {
        if !record.create_job(&new, format!("{client}-{n}")) {
            std::thread::sleep(PAUSE);
        }
    }
    record
}

/// Each acknowledged one is there, on every node, and made once; what is there was acknowledged, or is one of the unknown.
pub fn check_jobs(nodes: &[Node], records: &[WriteOutcomes]) {
    await_convergence(nodes);
    let acknowledged: BTreeSet<&String> = records.iter().flat_map(|r| &r.acknowledged).collect();
    let unknown: BTreeSet<&String> = records.iter().flat_map(|r| &r.unknown).collect();
    for node in nodes {
        let list = node.read("jobs/list");
        let commands = list.lines().skip(1).filter_map(|line| line.split_whitespace().next_back());
        let present: Vec<String> = commands.map(str::to_owned).collect();
        let unique: BTreeSet<&String> = present.iter().collect();
        assert_eq!(unique.len(), present.len(), "{}: made twice", NAMES[node.index]);
        let lost: Vec<_> = acknowledged.difference(&unique).collect();
        assert!(lost.is_empty(), "{}: lost {lost:?}", NAMES[node.index]);
        let unexpected: Vec<_> =
            unique.iter().filter(|n| !acknowledged.contains(*n) && !unknown.contains(*n)).collect();
        assert!(unexpected.is_empty(), "{}: refused, and made all the same: {unexpected:?}", NAMES[node.index]);
    }
}

/// One that writes through one node, whatever happens to that.
struct Client {
    acknowledged: Arc<AtomicUsize>,
    thread: JoinHandle<WriteOutcomes>,
}

impl Client {
    fn start(node: &Node, stop: Arc<AtomicBool>) -> Client {
        let (name, new, acknowledged) = (NAMES[node.index], node.path("jobs/new"), Arc::new(AtomicUsize::new(0)));
        let count = acknowledged.clone();
        let write = move || {
            let mut record = WriteOutcomes::default();
            for n in 0.. {
                if stop.load(Ordering::Relaxed) {
                    break;
                }
                record.create_job(&new, format!("{name}-{n}"));
                count.store(record.acknowledged.len(), Ordering::Relaxed);
                std::thread::sleep(PAUSE);
            }
            record
        };
        Client { acknowledged, thread: std::thread::spawn(write) }
    }

    fn acknowledged(&self) -> usize {
        self.acknowledged.load(Ordering::Relaxed)
    }
}

/// A client at each node. They are at work until the end, so that whatever happens meanwhile happens to writes.
pub struct Writers {
    stop: Arc<AtomicBool>,
    clients: Vec<Client>,
}

impl Writers {
    pub fn start(nodes: &[Node]) -> Writers {
        let stop = Arc::new(AtomicBool::new(false));
        let clients = nodes.iter().map(|node| Client::start(node, stop.clone())).collect();
        Writers { stop, clients }
    }

    /// How many writes have been acknowledged.
    pub fn acknowledged(&self) -> usize {
        self.clients.iter().map(Client::acknowledged).sum()
    }

    /// Waits until so many more have been acknowledged through each of these nodes.
    pub fn await_more(&self, count: usize, through: &[usize]) {
        let now = |index: &usize| self.clients[*index].acknowledged();
        let before: Vec<usize> = through.iter().map(now).collect();
        wait_for(&format!("{count} more acknowledged writes through each of {through:?}"), || {
            through.iter().zip(&before).all(|(index, before)| now(index) >= before + count)
        });
    }

    /// What each has been told.
    pub fn finish(mut self) -> Vec<WriteOutcomes> {
        self.stop.store(true, Ordering::Relaxed);
        std::mem::take(&mut self.clients).into_iter().map(|client| client.thread.join().unwrap()).collect()
    }
}

impl Drop for Writers {
    /// Also when something else has failed.
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}
