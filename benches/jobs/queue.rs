//! The job queue against beanstalkd with fsync on every write. Blixard is a real node, used over its socket, with
//! simulated jobs that cost nothing.
//!
//! All clients run on one thread, each with one request in flight. With a single client there is also the upper bound
//! for any durable server: one that only writes and syncs.

use super::{ChildGuard, Daemon, ROUNDS, median, summary};
use blixard::ninep::client::{Client, ClientFile};
use blixard::ninep::linux::open;
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::{JoinSet, LocalSet};

/// The operation that a client repeats.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Workload {
    /// Submit a job that stays in the queue.
    Submit,
    /// Submit a job and wait until it has finished.
    Cycle,
}

/// A connection to a queue.
trait QueueClient: 'static {
    async fn operate(&mut self, workload: Workload);
}

/// The total operations per second of all clients.
async fn rate(clients: Vec<impl QueueClient>, workload: Workload, seconds: f64) -> f64 {
    let (start, mut tasks) = (Instant::now(), JoinSet::new());
    for mut client in clients {
        tasks.spawn_local(async move {
            let mut done = 0_u64;
            while start.elapsed().as_secs_f64() < seconds {
                client.operate(workload).await;
                done += 1;
            }
            done
        });
    }
    tasks.join_all().await.into_iter().sum::<u64>() as f64 / start.elapsed().as_secs_f64()
}

/// A connection to a node, with `jobs/new` open.
struct BlixardClient(Client, ClientFile);

impl QueueClient for BlixardClient {
    async fn operate(&mut self, workload: Workload) {
        if workload == Workload::Submit {
            return self.1.write(0, b"cmd=true in=none at=1000d\n").await.unwrap();
        }
        let number = self.1.write_and_read(b"cmd=true in=none keep=10s\n").await.unwrap();
        let wait = format!("jobs/{}/wait", str::from_utf8(&number).unwrap().trim());
        assert_eq!(self.0.read_first(&wait).await.unwrap(), "succeeded\n");
    }
}

async fn blixard(count: usize, workload: Workload, seconds: f64) -> f64 {
    let (daemon, mut clients) = (Daemon::start("simulated"), Vec::new());
    daemon.raise_capacity().await;
    for _ in 0..count {
        let client = daemon.client().await;
        let file = client.open("jobs/new", open::READ_WRITE).await.unwrap();
        clients.push(BlixardClient(client, file));
    }
    rate(clients, workload, seconds).await
}

/// A connection to beanstalkd.
struct BeanstalkClient(BufReader<TcpStream>);

impl BeanstalkClient {
    async fn request(&mut self, text: &str) -> String {
        self.0.write_all(text.as_bytes()).await.unwrap();
        self.line().await
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).await.unwrap();
        line
    }
}

impl QueueClient for BeanstalkClient {
    async fn operate(&mut self, workload: Workload) {
        assert!(self.request("put 0 0 60 4\r\ntrue\r\n").await.starts_with("INSERTED"));
        if workload == Workload::Cycle {
            let reserved = self.request("reserve\r\n").await;
            assert_eq!(self.line().await, "true\r\n");
            assert_eq!(
                self.request(&format!("delete {}\r\n", reserved.split(' ').nth(1).unwrap())).await,
                "DELETED\r\n"
            );
        }
    }
}

async fn beanstalkd(count: usize, workload: Workload, seconds: f64) -> f64 {
    let dir = tempfile::tempdir().unwrap();
    let port = crate::port::reserve_port();
    let mut command = Command::new("beanstalkd");
    command.args(["-l", "127.0.0.1", "-p", &port.to_string(), "-f0", "-b"]).arg(dir.path());
    let server = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    let _server = ChildGuard(server.expect("beanstalkd is not installed; ./bench installs it"));
    let mut clients = Vec::new();
    while clients.len() < count {
        match TcpStream::connect(("127.0.0.1", port)).await {
            Ok(stream) => {
                stream.set_nodelay(true).unwrap();
                clients.push(BeanstalkClient(BufReader::new(stream)));
            }
            Err(_not_yet) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
    rate(clients, workload, seconds).await
}

/// The rate of one client against a server that only writes, syncs and responds. A cycle takes two requests, because
/// both the submission and the completion must be durable.
fn bare(workload: Workload, seconds: f64) -> f64 {
    const BYTES: usize = 300;
    let file = tempfile::tempfile().unwrap();
    // Preallocate: appending to a file costs the file system more than overwriting.
    file.write_all_at(&vec![0; 16 << 20], 0).unwrap();
    file.sync_all().unwrap();
    let (mut client, mut server) = UnixStream::pair().unwrap();
    let serving = std::thread::spawn(move || {
        let (mut record, mut at) = ([0; BYTES], 0);
        while server.read_exact(&mut record).is_ok() {
            file.write_all_at(&record, at).unwrap();
            file.sync_data().unwrap();
            server.write_all(b"!").unwrap();
            at += BYTES as u64;
        }
    });
    let (start, mut responses) = (Instant::now(), 0.0);
    while start.elapsed().as_secs_f64() < seconds {
        client.write_all(&[b'x'; BYTES]).unwrap();
        client.read_exact(&mut [0]).unwrap();
        responses += 1.0;
    }
    let rate = responses / start.elapsed().as_secs_f64();
    drop(client);
    serving.join().unwrap();
    if workload == Workload::Cycle { rate / 2.0 } else { rate }
}

fn row(label: &str, clients: usize, ours: f64, peer: f64, target: &str) {
    println!("{label:<42} {clients:>7} {ours:>10.0} {peer:>10.0} {:>7.2} {target:>8}", ours / peer);
}

async fn compare(label: &str, count: usize, workload: Workload, target: &str, seconds: f64) {
    let (mut ours, mut peers, mut bares) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        ours.push(blixard(count, workload, seconds).await);
        peers.push(beanstalkd(count, workload, seconds).await);
        bares.extend((count == 1).then(|| bare(workload, seconds)));
    }
    let (ours, peer) = (median(ours), median(peers));
    row(label, count, ours, peer, target);
    let clients = if count == 1 { "1 client".to_owned() } else { format!("{count} clients") };
    summary::row(&format!("{label}, {clients}"), ours, "/s", "beanstalkd", peer);
    if !bares.is_empty() {
        row("(a server that only waits for the disk)", count, median(bares), peer, "-");
    }
}

/// Runs the comparison, with rounds of `seconds` each.
pub fn queue(seconds: f64) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    println!(
        "{:<42} {:>7} {:>10} {:>10} {:>7} {:>8}",
        "per second", "clients", "blixard", "beanstalkd", "ratio", "target"
    );
    LocalSet::new().block_on(&runtime, async {
        compare("jobs submitted", 1, Workload::Submit, "1", seconds).await;
        compare("jobs submitted", 64, Workload::Submit, "5", seconds).await;
        compare("jobs submitted, started and finished", 1, Workload::Cycle, "3", seconds).await;
        compare("jobs submitted, started and finished", 64, Workload::Cycle, "3", seconds).await;
    });
}
