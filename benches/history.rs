//! Benchmark of the history database: a real node with very many ended jobs, and the cost of recording history.
//!
//! `cargo bench --bench history [-- --seconds N] [--only jobs|rates]`, as root. `BLIXARD_BENCH_JOBS` is the number of
//! jobs.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

#[path = "jobs/daemon.rs"]
mod daemon;
#[path = "peers/summary.rs"]
mod summary;

use blixard::ninep::client::Client;
use blixard::ninep::linux::open;
use daemon::Daemon;
use futures::future::join_all;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Instant;

const JOBS_PER_WRITE: usize = 1_000;
const UIDS: [u32; 4] = [50_001, 50_002, 50_003, 50_004];
const SUM_PER_USER: &str = "select user, count(*), sum(cpu_seconds) from jobs group by user";
const QUERY_ROUNDS: usize = 5;
const RATE_ROUNDS: usize = 3;
const CLIENTS: usize = 64;

/// The operation that a client repeats.
#[derive(Clone, Copy)]
enum Workload {
    /// Change a user's role.
    Commit,
    /// Submit a job and wait until it has finished.
    Job,
}

fn argument(name: &str) -> Option<String> {
    std::env::args().skip_while(|argument| argument != name).nth(1)
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn write(daemon: &Daemon, path: &str, text: &str) {
    std::fs::write(daemon.dir.path().join("n").join(path), text).unwrap();
}

/// Runs a query, which first waits until the database has everything that is committed.
fn query(daemon: &Daemon, sql: &str) -> String {
    let path = daemon.dir.path().join("n/history/query");
    let (mut file, mut rows) = (std::fs::File::options().read(true).write(true).open(path).unwrap(), String::new());
    file.write_all(sql.as_bytes()).unwrap();
    file.read_to_string(&mut rows).unwrap();
    rows
}

/// Submits a batch of jobs in one write, as another user.
fn submit_batch(daemon: &Daemon, uid: u32) {
    let mut dd = Command::new("dd");
    dd.args(["bs=64k", "iflag=fullblock", "status=none"]).arg(format!("of={}/n/jobs/new", daemon.dir.path().display()));
    let mut dd = dd.uid(uid).stdin(Stdio::piped()).spawn().unwrap();
    dd.stdin.take().unwrap().write_all("cmd=true in=none\n".repeat(JOBS_PER_WRITE).as_bytes()).unwrap();
    assert!(dd.wait().unwrap().success());
}

async fn await_job(client: &Client, id: impl std::fmt::Display) {
    assert_eq!(client.read_first(&format!("jobs/{id}/wait")).await.unwrap(), "succeeded\n");
}

async fn run_jobs(daemon: &Daemon, count: usize) {
    let client = daemon.client().await;
    for (batch, uid) in UIDS.into_iter().cycle().take(count / JOBS_PER_WRITE).enumerate() {
        submit_batch(daemon, uid);
        // One batch waits while another runs, so that the node is never idle and waiting jobs take little memory.
        if batch > 0 {
            await_job(&client, batch * JOBS_PER_WRITE).await;
        }
    }
    for id in count.saturating_sub(2 * JOBS_PER_WRITE)..count {
        await_job(&client, id + 1).await;
    }
}

fn show_memory(daemon: &Daemon, label: &str) {
    println!("{label:<44} {:>5} MiB, peak {} MiB", daemon.mib("VmRSS:"), daemon.mib("VmHWM:"));
}

async fn many_jobs(count: usize) {
    let daemon = Daemon::start("simulated");
    std::fs::set_permissions(daemon.dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    daemon.raise_capacity().await;
    for uid in UIDS {
        write(&daemon, "users/new", &format!("name=user{uid} role=operator uid={uid}\n"));
    }
    show_memory(&daemon, "a node without jobs");
    let start = Instant::now();
    run_jobs(&daemon, count).await;
    query(&daemon, "select 1");
    println!("{count} jobs ran and were recorded in {:.0?}", start.elapsed());
    let timed_sum = |_| {
        let (start, rows) = (Instant::now(), query(&daemon, SUM_PER_USER));
        let seconds = start.elapsed().as_secs_f64();
        let counts = rows.lines().filter_map(|row| row.split_whitespace().nth(1)?.parse::<usize>().ok());
        assert_eq!(counts.sum::<usize>(), count, "{rows}");
        seconds
    };
    let seconds = median((0..QUERY_ROUNDS).map(timed_sum).collect());
    println!("{:<44} {seconds:>5.2} s (target: 1)", "a sum per user");
    summary::row_without_peer(&format!("a sum per user over {} thousand ended jobs", count / 1_000), seconds, "s");
    show_memory(&daemon, "with them, and their simulated attempts");
    let Daemon { process, dir } = daemon;
    drop(process);
    let daemon = Daemon::serve(dir, "simulated");
    await_job(&daemon.client().await, 1).await;
    show_memory(&daemon, "after a restart (target: 200)");
}

/// Repeats the workload for `seconds`, and returns how often.
async fn repeat(client: Client, user: String, workload: Workload, seconds: f64) -> usize {
    let file = match workload {
        Workload::Commit => client.open(&format!("users/{user}/ctl"), open::WRITE_ONLY).await.unwrap(),
        Workload::Job => client.open("jobs/new", open::READ_WRITE).await.unwrap(),
    };
    let (start, mut done) = (Instant::now(), 0);
    while start.elapsed().as_secs_f64() < seconds {
        match workload {
            Workload::Commit => {
                let line = ["set role=operator\n", "set role=viewer\n"][done % 2];
                file.write(0, line.as_bytes()).await.unwrap();
            }
            Workload::Job => {
                let id = file.write_and_read(b"cmd=true in=none\n").await.unwrap();
                await_job(&client, str::from_utf8(&id).unwrap().trim()).await;
            }
        }
        done += 1;
    }
    done
}

/// The operations per second on a new node, up to the moment that its database has their rows.
async fn rate(workload: Workload, history_keep: &str, seconds: f64) -> f64 {
    let (daemon, mut clients) = (Daemon::start("simulated"), Vec::new());
    daemon.raise_capacity().await;
    write(&daemon, "ctl", &format!("set history-keep={history_keep}\n"));
    for user in (0..CLIENTS).map(|number| format!("user{number}")) {
        write(&daemon, "users/new", &format!("name={user} role=viewer\n"));
        clients.push(repeat(daemon.client().await, user, workload, seconds));
    }
    let start = Instant::now();
    let done: usize = join_all(clients).await.into_iter().sum();
    query(&daemon, "select 1");
    done as f64 / start.elapsed().as_secs_f64()
}

async fn rates(seconds: f64) {
    println!("{:<36} {:>8} {:>8} {:>6} {:>7}", "per second, 64 clients", "history", "without", "ratio", "target");
    for (label, workload) in [("commits", Workload::Commit), ("jobs submitted, started and finished", Workload::Job)] {
        let (mut with, mut without) = (Vec::new(), Vec::new());
        for _ in 0..RATE_ROUNDS {
            with.push(rate(workload, "90d", seconds).await);
            without.push(rate(workload, "0", seconds).await);
        }
        let (with, without) = (median(with), median(without));
        println!("{label:<36} {with:>8.0} {without:>8.0} {:>6.2} {:>7}", with / without, "0.85");
        summary::row(&format!("{label} with history, 64 clients"), with, "/s", "without history", without);
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let only = argument("--only");
    let is_selected = |word: &str| only.as_deref().is_none_or(|only| only == word);
    if is_selected("rates") {
        rates(
            argument("--seconds").map_or(if summary::is_running() { 1.0 } else { 3.0 }, |text| text.parse().unwrap()),
        )
        .await;
    }
    if is_selected("jobs") {
        let usual_count = if summary::is_running() { 200_000 } else { 1_000_000 };
        let count = std::env::var("BLIXARD_BENCH_JOBS").map_or(usual_count, |text| text.parse::<usize>().unwrap());
        many_jobs(count.next_multiple_of(JOBS_PER_WRITE)).await;
    }
}
