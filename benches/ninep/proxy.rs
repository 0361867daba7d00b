//! The latency through `blixard proxy` beside that of a direct TLS connection, with Blixard's own client on both.

use crate::peers::{Node, reserve_port, summary};
use crate::{ROUNDS, Stats};
use blixard::ninep::client::Client;
use blixard::ninep::linux::open;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The highest ratio of the median latencies that is aimed for.
const TARGET: f64 = 1.5;

/// (name, file, text to write or `None` to read).
const OPERATIONS: &[(&str, &str, Option<&str>)] = &[
    ("a read through `blixard proxy`", "vms/1/status", None),
    ("a durable write through `blixard proxy`", "vms/1/ctl", Some("set cpus=1\n")),
];

pub fn run(seconds: f64, only: &str) {
    let operations: Vec<_> = OPERATIONS.iter().filter(|(name, ..)| name.contains(only)).collect();
    if operations.is_empty() {
        return;
    }
    let tls = format!("tls!127.0.0.1!{}", reserve_port());
    let node = Node::start_with("simulated", &["--listen", &tls]);
    node.new_vms("image=tiny memory=128M\n");
    let (identity, socket) = (node.data().join("ann.pem"), format!("unix!{}/proxy", node.data().display()));
    let blixard = || Command::new(env!("CARGO_BIN_EXE_blixard"));
    let added = blixard()
        .args(["--at", &format!("unix!{}/sock", node.data().display()), "user", "create", "ann", "role=admin"])
        .args(["--data", node.data().to_str().unwrap(), "--out", identity.to_str().unwrap()])
        .output()
        .unwrap();
    assert!(added.status.success(), "{}", String::from_utf8_lossy(&added.stderr));
    let arguments = ["proxy", &tls, "--listen", &socket, "--identity", identity.to_str().unwrap()];
    let mut proxy = blixard().args(arguments).stdout(Stdio::piped()).spawn().unwrap();
    BufReader::new(proxy.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();

    let columns = format!("{:>8} {:>8}", "p50 µs", "p99 µs");
    println!("\n{:<44} {columns}   {columns}   latency ratio", "against a direct TLS client");
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let proxied = Client::connect(&socket.parse().unwrap()).await.unwrap();
        let direct = Client::connect_as(&tls.parse().unwrap(), "", Some(&identity)).await.unwrap();
        for (name, path, text) in operations {
            let mut stats = [Stats::default(), Stats::default()];
            for _ in 0..ROUNDS {
                for (client, stats) in [&proxied, &direct].into_iter().zip(&mut stats) {
                    stats.latencies.extend(measure(client, path, *text, Duration::from_secs_f64(seconds)).await);
                }
            }
            let [(p50, p99), (direct_p50, direct_p99)] = stats.map(|mut s| (s.quantile(0.5), s.quantile(0.99)));
            let ratio = format!("{:.2} of at most {TARGET:.2}", p50 / direct_p50);
            println!("{name:<44} {p50:>8.0} {p99:>8.0}   {direct_p50:>8.0} {direct_p99:>8.0}   {ratio}");
            summary::row(name, p50, "µs", "a direct TLS client", direct_p50);
        }
    });
    proxy.kill().unwrap();
    proxy.wait().unwrap();
}

/// Repeats one request for `time`, and returns the latencies.
async fn measure(client: &Client, path: &str, text: Option<&str>, time: Duration) -> Vec<Duration> {
    let file = client.open(path, if text.is_some() { open::WRITE_ONLY } else { open::READ_ONLY }).await.unwrap();
    let (end, mut latencies) = (Instant::now() + time, Vec::new());
    while Instant::now() < end {
        let started = Instant::now();
        match text {
            Some(text) => file.write(0, text.as_bytes()).await.unwrap(),
            None => assert!(!file.read(0).await.unwrap().is_empty()),
        }
        latencies.push(started.elapsed());
    }
    latencies
}
