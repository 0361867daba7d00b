//! Benchmark of a scrape: the time to read `/metrics` from a node that runs 10,000 simulated VMs.
//!
//! Simulated VMs have no process, so they have only the series that come from the state.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing, clippy::panic)]

mod peers;

use peers::{Node, summary};
use std::time::Instant;

const VMS: usize = 10_000;
const ROUNDS: usize = 21;
const TARGET_MS: f64 = 100.0;

/// The median and the longest time of a read, in milliseconds.
fn measure(read: impl Fn() -> String) -> (f64, f64) {
    let time = |_| {
        let started = Instant::now();
        std::hint::black_box(read());
        started.elapsed().as_secs_f64() * 1e3
    };
    let mut times: Vec<f64> = (0..ROUNDS).map(time).collect();
    times.sort_by(f64::total_cmp);
    (times[ROUNDS / 2], times[ROUNDS - 1])
}

/// Returns the median.
fn report(name: &str, read: impl Fn() -> String) -> f64 {
    let (text, (median, longest)) = (read(), measure(&read));
    let series = text.lines().filter(|line| !line.starts_with('#')).count();
    println!("{name:<36} {median:>7.1} ms (longest {longest:.1} ms), {series} series, {} KiB", text.len() / 1024);
    median
}

fn main() {
    let node = Node::start("simulated");
    report("scrape of an idle node", || node.read("metrics"));
    node.start_vms(VMS);
    assert_eq!(node.read("metrics").lines().filter(|line| line.starts_with("blixard_vm_info{")).count(), VMS);
    let scrape_ms = report("scrape with 10,000 VMs, over FUSE", || node.read("metrics"));
    summary::row_without_peer("a scrape of `metrics`", scrape_ms, "ms");
    println!("target: under {TARGET_MS} ms");
    // It counts the risks of all VMs.
    println!("{:<36} {:>7.2} ms", "the cluster's status", measure(|| node.read("status")).0);
}
