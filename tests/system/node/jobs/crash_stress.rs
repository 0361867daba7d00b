//! Many jobs with random SIGKILLs of the daemon: all output and exit codes are correct, and nothing is left behind.

use super::delete_jobs_and_assert_clean;
use crate::node::fixture::Node;
use crate::support::random::Random;
use crate::support::wait::{TEST_TIMEOUT, wait_for};
use std::io::{Read, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

/// The maximum size of a job's input or output.
const BYTES_MAX: u64 = 256 << 10;
/// The number of concurrent clients, and of concurrent jobs per client.
const CLIENTS: u64 = 4;
const JOBS_PER_CLIENT: u64 = 6;

/// The example `rand` of C89 (ANSI X3.159, 4.10.2.2) as 32-bit words, so that a job's output can be predicted.
fn random_bytes(seed: u64, bytes: u64) -> Vec<u8> {
    let mut x = seed & 0x7fff_ffff;
    let words = (0..bytes.div_ceil(4)).flat_map(|_| {
        x = (x * 1_103_515_245 + 12_345) & 0x7fff_ffff;
        u32::try_from(x).unwrap().to_le_bytes()
    });
    words.take(usize::try_from(bytes).unwrap()).collect()
}

/// The same generator in Perl.
const RANDOM_BYTES_PERL: &str = r#"($x, $n) = @ARGV; $s = ""; while (length($s) < $n) { $x = ($x * 1103515245 + 12345) & 0x7fffffff; $s .= pack("V", $x) } print substr($s, 0, $n)"#;

/// A job and its expected results.
struct JobPlan {
    /// Has an idempotency key, so that retries create the job once.
    line: String,
    input: Option<Vec<u8>>,
    out: Vec<u8>,
    err: Vec<u8>,
    code: u64,
}

impl JobPlan {
    fn new(index: u64, random: &mut Random) -> JobPlan {
        let (seed, bytes) = (1 + random.below(1 << 30), random.below(BYTES_MAX));
        let (code, pause_ms) = (random.below(4) * random.below(85), random.below(300));
        let data = random_bytes(seed, bytes);
        let pause = format!("sleep {}.{:03}", pause_ms / 1_000, pause_ms % 1_000);
        let key = format!("of-{index}");
        let make = |command: String, how: &str| format!("cmd='{command}' {how} id={key} memory=32M disk=1M\n");
        match random.below(3) {
            0 => {
                let line = make(format!("cat; {pause}; echo done >&2; exit {code}"), "in=open");
                JobPlan { line, out: data.clone(), input: Some(data), err: b"done\n".to_vec(), code }
            }
            1 => {
                let line =
                    make(format!("perl -e \"$P\" {seed} {bytes} >&2; {pause}; echo done; exit {code}"), "in=none");
                JobPlan { line, input: None, out: b"done\n".to_vec(), err: data, code }
            }
            _ => {
                let line = make(format!("{pause}; perl -e \"$P\" {seed} {bytes}; exit {code}"), "in=none");
                JobPlan { line, input: None, out: data, err: Vec::new(), code }
            }
        }
    }

    /// The line with the Perl program in a variable, which avoids nested quoting.
    fn line(&self) -> String {
        let program = RANDOM_BYTES_PERL.replace('\\', "\\\\").replace('\'', "''");
        self.line.replacen(" id=", &format!(" env='P={program}' id="), 1)
    }
}

/// Counts daemon starts, so that clients can wait for the next one.
#[derive(Default)]
struct DaemonRuns {
    count: Mutex<u64>,
    next: Condvar,
}

impl DaemonRuns {
    fn current(&self) -> u64 {
        *self.count.lock().unwrap()
    }

    fn record_start(&self) {
        *self.count.lock().unwrap() += 1;
        self.next.notify_all();
    }
}

/// Whether this error means that the daemon was killed.
fn is_daemon_gone(error: &std::io::Error) -> bool {
    use rustix::io::Errno;
    let errno = error.raw_os_error().map(Errno::from_raw_os_error);
    matches!(errno, Some(Errno::NOTCONN | Errno::CONNABORTED | Errno::NODEV | Errno::INTR | Errno::HOSTDOWN))
}

struct Client<'a> {
    mount: PathBuf,
    runs: &'a DaemonRuns,
}

impl Client<'_> {
    /// Retries `act` after each daemon restart.
    fn retry<T>(&self, what: &str, mut act: impl FnMut() -> std::io::Result<T>) -> T {
        loop {
            let run = self.runs.current();
            match act() {
                Ok(done) => return done,
                Err(error) if is_daemon_gone(&error) => {
                    let count = self.runs.count.lock().unwrap();
                    let (_count, wait) =
                        self.runs.next.wait_timeout_while(count, TEST_TIMEOUT, |now| *now == run).unwrap();
                    assert!(!wait.timed_out(), "{what}: {error}, and the daemon did not restart");
                }
                Err(error) => panic!("{what}: {error}"),
            }
        }
    }

    fn create(&self, plan: &JobPlan) -> u64 {
        self.retry(&plan.line, || {
            let mut file = std::fs::File::options().read(true).write(true).open(self.mount.join("jobs/new"))?;
            let line = plan.line();
            file.write_all(line.as_bytes())?;
            let mut response = String::new();
            file.read_to_string(&mut response)?;
            Ok(response.trim().parse().unwrap_or_else(|_| panic!("{line} returned {response:?}")))
        })
    }

    /// Resumes after an interruption: reading `in` returns the accepted bytes.
    fn feed(&self, id: u64, input: &[u8]) {
        let path = self.mount.join(format!("jobs/{id}/in"));
        self.retry("in", || {
            let accepted = std::fs::read(&path)?;
            assert!(
                input.starts_with(&accepted),
                "the {} input bytes of job {id} differ from those written",
                accepted.len()
            );
            let mut file = std::fs::File::options().append(true).open(&path)?;
            for part in input[accepted.len()..].chunks(20_000) {
                // An interrupted write is not repeated blindly; the retry reads `in` again.
                let written = file.write(part)?;
                assert_eq!(written, part.len());
            }
            Ok(())
        });
        let ctl = self.mount.join(format!("jobs/{id}/ctl"));
        // The job may have finished already, in which case it has read all its input.
        self.retry("go", || std::fs::File::options().write(true).open(&ctl)?.write_all(b"go\n"));
    }

    fn read(&self, id: u64, name: &str) -> Vec<u8> {
        let path = self.mount.join(format!("jobs/{id}/{name}"));
        self.retry(name, || std::fs::read(&path))
    }

    fn check(&self, id: u64, plan: &JobPlan) {
        let state = self.read(id, "wait");
        let result = String::from_utf8(self.read(id, "result")).unwrap();
        let context = || format!("job {id}, {}: {result}", plan.line);
        assert_eq!(state, if plan.code == 0 { &b"succeeded\n"[..] } else { b"failed\n" }, "{}", context());
        assert!(result.contains(&format!("\nexit code {}\n", plan.code)), "{}", context());
        assert!(result.contains("\nattempt 1\n"), "the job was lost and rerun: {}", context());
        for (name, expected) in [("out", &plan.out), ("err", &plan.err)] {
            let actual = self.read(id, name);
            assert!(actual == *expected, "{name}: {} bytes instead of {}: {}", actual.len(), expected.len(), context());
        }
    }

    fn run(&self, plans: &[JobPlan], done: &AtomicUsize) {
        for batch in plans.chunks(usize::try_from(JOBS_PER_CLIENT).unwrap()) {
            let ids: Vec<u64> = batch.iter().map(|plan| self.create(plan)).collect();
            for (id, plan) in ids.iter().zip(batch) {
                if let Some(input) = &plan.input {
                    self.feed(*id, input);
                }
            }
            for (id, plan) in ids.iter().zip(batch) {
                self.check(*id, plan);
                done.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

/// Runs `jobs` jobs and kills the daemon about every `pause`.
fn run_jobs_with_kills(jobs: u64, pause: Duration) {
    let mut random = Random::seeded();
    let plans: Vec<Vec<JobPlan>> = (0..CLIENTS)
        .map(|client| {
            (client..jobs)
                .step_by(usize::try_from(CLIENTS).unwrap())
                .map(|index| JobPlan::new(index, &mut random))
                .collect()
        })
        .collect();
    let mut node = Node::qemu();
    let (runs, done, started) = (DaemonRuns::default(), AtomicUsize::new(0), Instant::now());
    let mut kills = 0;
    std::thread::scope(|scope| {
        let clients: Vec<_> = plans
            .iter()
            .map(|plans| {
                let (client, done) = (Client { mount: node.mount(), runs: &runs }, &done);
                scope.spawn(move || client.run(plans, done))
            })
            .collect();
        while !clients.iter().all(|client| client.is_finished()) {
            // This sleep randomizes the time of the kill; it does not wait for anything.
            let pause_ms = u64::try_from(pause.as_millis()).unwrap();
            std::thread::sleep(Duration::from_millis(pause_ms / 2 + random.below(pause_ms)));
            node.kill();
            kills += 1;
            node.start();
            runs.record_start();
        }
        clients.into_iter().for_each(|client| client.join().unwrap());
    });
    println!("{} jobs, {kills} kills, {:?}", done.load(Ordering::Relaxed), started.elapsed());
    assert_eq!(done.into_inner() as u64, jobs);
    assert!(kills > 1, "too few kills to prove anything");
    assert_eq!(node.read("jobs/list").lines().count() as u64, 1 + jobs, "each job was created once");
    wait_for("all job processes to exit", || node.job_processes().is_empty());
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn jobs_survive_daemon_kills() {
    run_jobs_with_kills(24, Duration::from_millis(700));
}

mod soak {
    #[test]
    fn three_hundred_jobs_survive_a_kill_every_second() {
        super::run_jobs_with_kills(300, std::time::Duration::from_secs(1));
    }

    #[test]
    fn a_thousand_jobs_survive_a_kill_every_second() {
        super::run_jobs_with_kills(1_000, std::time::Duration::from_secs(1));
    }
}
