//! Benchmark of webhook deliveries against a bare HTTP client that posts the same body on one connection.
//!
//! `cargo bench --bench hooks [-- --events 20000] [--rounds 3]`, as root. The receiver is a thread of this process.
#![allow(clippy::unwrap_used, clippy::expect_used)]

#[path = "peers/summary.rs"]
mod summary;

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

const BLIXARD: &str = env!("CARGO_BIN_EXE_blixard");
const ROUND_TIMEOUT: Duration = Duration::from_secs(120);
/// Lines in one write to a ctl file.
const BATCH: usize = 1_000;

/// A running node, stopped when it is dropped.
struct Daemon(Child);

impl Daemon {
    fn start(directory: &Path) -> Daemon {
        let data = directory.join("data");
        let init = Command::new(BLIXARD).args(["cluster", "init", "bench", "--data"]).arg(&data).output().unwrap();
        assert!(init.status.success(), "{init:?}");
        let mut command = Command::new(BLIXARD);
        command.args(["serve", "--hypervisor", "simulated", "--trace", "error", "--data"]).arg(data);
        command.arg("--mount").arg(directory.join("mnt"));
        let mut daemon = Daemon(command.stdout(Stdio::piped()).spawn().unwrap());
        let mut line = String::new();
        BufReader::new(daemon.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert!(line.starts_with("ready"), "the node did not start");
        daemon
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = rustix::process::kill_process(rustix::process::Pid::from_child(&self.0), rustix::process::Signal::TERM);
        let _ = self.0.wait();
    }
}

fn option(name: &str) -> Option<usize> {
    std::env::args().skip_while(|argument| argument != name).nth(1).map(|value| value.parse().unwrap())
}

/// Accepts every request, and passes its body to `record`.
fn serve(mut stream: &TcpStream, record: &impl Fn(&[u8])) -> Option<()> {
    let (mut reader, mut line, mut body) = (BufReader::new(stream), String::new(), Vec::new());
    loop {
        line.clear();
        reader.read_line(&mut line).ok().filter(|bytes| *bytes > 0)?;
        if let Some(length) = line.strip_prefix("content-length: ") {
            body.resize(length.trim().parse().ok()?, 0);
        } else if line == "\r\n" {
            reader.read_exact(&mut body).ok()?;
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").ok()?;
            record(&body);
        }
    }
}

/// Returns its URL, and the body of every `count`th request. A client's pool may replace its connection at any time.
fn start_receiver(count: usize) -> (String, Receiver<Vec<u8>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (url, (done, rounds)) = (format!("http://{}/hook", listener.local_addr().unwrap()), channel());
    let requests = Arc::new(AtomicUsize::new(0));
    let record = move |body: &[u8]| {
        if (requests.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(count) {
            done.send(body.to_vec()).unwrap();
        }
    };
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let record = record.clone();
            std::thread::spawn(move || serve(&stream, &record));
        }
    });
    (url, rounds)
}

/// The client has a thread to itself, which is its fastest configuration.
fn post_bare(url: &str, body: Vec<u8>, count: usize) -> Duration {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let client = reqwest::Client::builder().no_proxy().build().unwrap();
        let (url, body, start) = (reqwest::Url::parse(url).unwrap(), bytes::Bytes::from(body), Instant::now());
        for _ in 0..count {
            let request = client.post(url.clone()).header("content-type", "application/json").body(body.clone());
            assert!(request.send().await.unwrap().status().is_success());
        }
        start.elapsed()
    })
}

fn median_rate(count: usize, mut times: Vec<Duration>) -> f64 {
    times.sort();
    count as f64 / times.get(times.len() / 2).unwrap().as_secs_f64()
}

fn main() {
    let count = option("--events").unwrap_or(20_000).next_multiple_of(BATCH);
    let rounds = option("--rounds").unwrap_or(3);
    let directory = tempfile::tempdir().unwrap();
    let _daemon = Daemon::start(directory.path());
    let write = |path: &str, text: &str| fs::write(directory.path().join("mnt").join(path), text).unwrap();
    let (url, received) = start_receiver(count);
    write("users/new", "name=toggled role=viewer\n");
    write("secrets/new", "name=key\n");
    write("secrets/key/value", "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw");
    write("hooks/new", &format!("url={url} events=user.set secret=key allow-private=yes\n"));
    let (mut hooks, mut bare) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        write("hooks/1/ctl", "pause\n");
        for _ in 0..count / BATCH {
            write("users/toggled/ctl", &"set role=operator\nset role=viewer\n".repeat(BATCH / 2));
        }
        let start = Instant::now();
        write("hooks/1/ctl", "resume\n");
        let body = received.recv_timeout(ROUND_TIMEOUT).unwrap();
        hooks.push(start.elapsed());
        bare.push(post_bare(&url, body, count));
        received.recv_timeout(ROUND_TIMEOUT).unwrap();
    }
    let (hook, bare) = (median_rate(count, hooks), median_rate(count, bare));
    println!("{count} messages on one connection over loopback, median of {rounds}");
    println!("{:<44} {bare:>8.0} /s", "a bare HTTP client (reqwest)");
    println!("{:<44} {hook:>8.0} /s  {:.2} x (target: 0.5)", "a hook (signed, with a durable cursor)", hook / bare);
    summary::row("signed webhook deliveries on one connection", hook, "/s", "a bare HTTP client", bare);
}
