//! Closed-loop load generator. Each client has one operation in flight. All clients run on one thread, in the network
//! namespace of their server, which leaves the other CPUs to the servers.

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::cell::RefCell;
use std::future::Future;
use std::os::fd::AsFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

pub const CLIENTS_PER_CONNECTION: usize = 16;
pub const WRITES_PER_REFUSAL: usize = 10;
/// Excludes one-time costs from the measurement.
const WARM_UP: Duration = Duration::from_millis(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Task {
    /// A write that returns once it is committed.
    Write,
    /// Like `Write`, but the state machine refuses one write in [`WRITES_PER_REFUSAL`]. Only Blixard has this task.
    WriteWithRefusals,
    /// A linearizable read of about 200 bytes.
    Read,
}

pub trait Client {
    /// Performs one operation and waits for its response.
    fn operate(&mut self) -> impl Future<Output = Result<(), String>>;
}

/// A three-node cluster under test.
pub trait Contender: Sync {
    type Client: Client + 'static;
    fn name(&self) -> &'static str;
    /// The index of the leader.
    fn leader(&self) -> usize;
    fn pids(&self) -> Vec<u32>;
    /// Connects clients to the node at this index. Call this in that node's namespace.
    fn connect(&self, at: usize, task: Task, clients: usize)
    -> impl Future<Output = Result<Vec<Self::Client>, String>>;
}

/// Runs a future on its own thread in a network namespace.
pub fn in_namespace<T: Send, F: Future<Output = T>>(namespace: &str, run: impl FnOnce() -> F + Send) -> T {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            let file = std::fs::File::open(format!("/run/netns/{namespace}")).unwrap();
            move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            tokio::task::LocalSet::new().block_on(&runtime, run())
        });
        thread.join().unwrap()
    })
}

#[derive(Debug, Clone, Default)]
pub struct Stats {
    latencies: Vec<Duration>,
    elapsed: Duration,
    /// The CPU time of the clients' thread.
    client_cpu: Duration,
    /// The total CPU time of the three servers.
    servers_cpu: Duration,
}

impl Stats {
    /// `latencies` must be sorted.
    pub fn new(latencies: Vec<Duration>, elapsed: Duration, client_cpu: Duration, servers_cpu: Duration) -> Stats {
        Stats { latencies, elapsed, client_cpu, servers_cpu }
    }

    /// Operations per second.
    pub fn rate(&self) -> f64 {
        self.latencies.len() as f64 / self.elapsed.as_secs_f64()
    }

    /// A latency quantile, in milliseconds.
    pub fn quantile(&self, q: f64) -> f64 {
        let index = ((self.latencies.len() - 1) as f64 * q) as usize;
        self.latencies[index].as_secs_f64() * 1e3
    }

    /// The total CPU time of the three servers per operation.
    pub fn servers_us(&self) -> f64 {
        self.servers_cpu.as_secs_f64() * 1e6 / self.latencies.len() as f64
    }

    /// The clients' CPU time per operation.
    pub fn client_us(&self) -> f64 {
        self.client_cpu.as_secs_f64() * 1e6 / self.latencies.len() as f64
    }
}

/// The CPU time of this thread.
fn cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// The CPU time of all threads of these processes. Threads that have exited are not counted.
pub fn cpu_time_of(pids: &[u32]) -> Duration {
    let threads = pids.iter().flat_map(|pid| std::fs::read_dir(format!("/proc/{pid}/task")).unwrap());
    let schedstat = |path: std::path::PathBuf| std::fs::read_to_string(path.join("schedstat")).ok();
    let nanoseconds = threads.flatten().filter_map(|t| schedstat(t.path())?.split(' ').next()?.parse::<u64>().ok());
    Duration::from_nanos(nanoseconds.sum())
}

/// Measures the node at this index under load from `clients` clients.
pub fn measure<P: Contender>(
    contender: &P,
    namespace: &str,
    at: usize,
    task: Task,
    clients: usize,
    seconds: f64,
) -> Stats {
    in_namespace(namespace, || async {
        let clients = contender.connect(at, task, clients).await.unwrap();
        let latencies = Rc::new(RefCell::new(Vec::with_capacity(1 << 18)));
        let start = Instant::now() + WARM_UP;
        let end = start + Duration::from_secs_f64(seconds);
        let workers: Vec<_> = clients
            .into_iter()
            .map(|mut client| {
                let latencies = latencies.clone();
                tokio::task::spawn_local(async move {
                    loop {
                        let started = Instant::now();
                        if started >= end {
                            return;
                        }
                        client.operate().await.unwrap();
                        let ended = Instant::now();
                        if ended >= start && ended < end {
                            latencies.borrow_mut().push(ended - started);
                        }
                    }
                })
            })
            .collect();
        tokio::time::sleep_until(start.into()).await;
        let before = (cpu_time(), cpu_time_of(&contender.pids()));
        tokio::time::sleep_until(end.into()).await;
        let client_cpu = cpu_time() - before.0;
        let servers_cpu = cpu_time_of(&contender.pids()).saturating_sub(before.1);
        for worker in workers {
            worker.await.unwrap();
        }
        let mut latencies = latencies.take();
        assert!(!latencies.is_empty(), "{}: no operation completed in {seconds} s", contender.name());
        latencies.sort_unstable();
        Stats::new(latencies, end - start, client_cpu, servers_cpu)
    })
}
