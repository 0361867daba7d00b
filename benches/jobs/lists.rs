//! A real node with very many jobs: its memory use, and the time to read the job lists through its mount.

use super::Daemon;
use blixard::ninep::linux::open;
use std::io::{BufRead, BufReader, Read};
use std::time::Instant;

/// The default limit of waiting jobs in a queue.
const WAITING: usize = 100_000;
const FINISHED: usize = 1_000_000;
const JOBS_PER_WRITE: usize = 1_000;

fn show(daemon: &Daemon, count: usize, label: &str) {
    println!("a node with {count} {label} jobs: {} MiB, peak {} MiB", daemon.mib("VmRSS:"), daemon.mib("VmHWM:"));
    for (name, heading) in [("list", 1), ("json", 0)] {
        let (start, path) = (Instant::now(), daemon.dir.path().join("n/jobs").join(name));
        // Use the buffer size of cat(1).
        let mut file = BufReader::with_capacity(128 << 10, std::fs::File::open(path).unwrap());
        file.fill_buf().unwrap();
        let first = start.elapsed();
        assert_eq!(file.by_ref().split(b'\n').map(Result::unwrap).count(), count + heading);
        let (all, resident) = (start.elapsed(), daemon.mib("VmRSS:"));
        println!("  jobs/{name}: first line after {first:.1?}, all after {all:.1?}; {resident} MiB while open");
    }
}

/// Measures waiting jobs and finished jobs. A purge is the fastest way to finish them.
pub async fn lists() {
    let daemon = Daemon::start("simulated");
    let client = daemon.client().await;
    let write = async |path: &str, text: &str| {
        client.open(path, open::WRITE_ONLY).await.unwrap().write(0, text.as_bytes()).await.unwrap();
    };
    println!("a node without jobs: {} MiB", daemon.mib("VmRSS:"));
    write("jobs/queues/new", "name=default").await;
    write("jobs/queues/default/ctl", "pause").await;
    for created in (WAITING..=FINISHED).step_by(WAITING) {
        for _ in 0..WAITING / JOBS_PER_WRITE {
            write("jobs/new", &"cmd=true\n".repeat(JOBS_PER_WRITE)).await;
        }
        if created == WAITING {
            show(&daemon, WAITING, "waiting");
        }
        write("jobs/queues/default/ctl", "purge").await;
        assert_eq!(client.read_all(&format!("jobs/{created}/wait")).await.unwrap(), b"cancelled\n");
    }
    show(&daemon, FINISHED, "finished");
}
