//! Many jobs, and SIGKILLs of the daemon at random moments: each byte and each code is what it must be, and nothing is left.

use super::{leaves_nothing, until};
use crate::node::support::{Node, Random};
use std::io::{Read, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

/// The most that a job prints or reads, in bytes.
const BYTES_MAX: u64 = 256 << 10;
/// Clients that have jobs at the same time, and how many each has at a time.
const CLIENTS: u64 = 4;
const AT_A_TIME: u64 = 6;

/// What C's rand was in 1989 (ANSI X3.159, 4.10.2.2), as long words: what a job prints can be told without running it.
fn numbers(seed: u64, bytes: u64) -> Vec<u8> {
    let mut x = seed & 0x7fff_ffff;
    let words = (0..bytes.div_ceil(4)).flat_map(|_| {
        x = (x * 1_103_515_245 + 12_345) & 0x7fff_ffff;
        u32::try_from(x).unwrap().to_le_bytes()
    });
    words.take(usize::try_from(bytes).unwrap()).collect()
}

/// The same in perl.
const NUMBERS: &str = r#"($x, $n) = @ARGV; $s = ""; while (length($s) < $n) { $x = ($x * 1103515245 + 12345) & 0x7fffffff; $s .= pack("V", $x) } print substr($s, 0, $n)"#;

/// What one job is, and what is to come of it.
struct Plan {
    /// With a key, so that it is made once, however often it is asked for.
    line: String,
    input: Option<Vec<u8>>,
    out: Vec<u8>,
    err: Vec<u8>,
    code: u64,
}

impl Plan {
    fn new(at: u64, random: &mut Random) -> Plan {
        let (seed, bytes) = (1 + random.below(1 << 30), random.below(BYTES_MAX));
        let (code, pause_ms) = (random.below(4) * random.below(85), random.below(300));
        let data = numbers(seed, bytes);
        let pause = format!("sleep {}.{:03}", pause_ms / 1_000, pause_ms % 1_000);
        let key = format!("of-{at}");
        let make = |command: String, how: &str| format!("cmd='{command}' {how} id={key} memory=32M disk=1M\n");
        match random.below(3) {
            0 => {
                let line = make(format!("cat; {pause}; echo done >&2; exit {code}"), "in=open");
                Plan { line, out: data.clone(), input: Some(data), err: b"done\n".to_vec(), code }
            }
            1 => {
                let line =
                    make(format!("perl -e \"$P\" {seed} {bytes} >&2; {pause}; echo done; exit {code}"), "in=none");
                Plan { line, input: None, out: b"done\n".to_vec(), err: data, code }
            }
            _ => {
                let line = make(format!("{pause}; perl -e \"$P\" {seed} {bytes}; exit {code}"), "in=none");
                Plan { line, input: None, out: data, err: Vec::new(), code }
            }
        }
    }

    /// With the program in a variable, so that it needs no quotes.
    fn line(&self) -> String {
        let program = NUMBERS.replace('\\', "\\\\").replace('\'', "''");
        self.line.replacen(" id=", &format!(" env='P={program}' id="), 1)
    }
}

/// Lets clients wait for the daemon's next life.
#[derive(Default)]
struct Lives {
    count: Mutex<u64>,
    next: Condvar,
}

impl Lives {
    fn now(&self) -> u64 {
        *self.count.lock().unwrap()
    }

    fn begin(&self) {
        *self.count.lock().unwrap() += 1;
        self.next.notify_all();
    }
}

/// Is this what is seen of a daemon that was killed?
fn died(error: &std::io::Error) -> bool {
    use rustix::io::Errno;
    let errno = error.raw_os_error().map(Errno::from_raw_os_error);
    matches!(errno, Some(Errno::NOTCONN | Errno::CONNABORTED | Errno::NODEV | Errno::INTR | Errno::HOSTDOWN))
}

struct Client<'a> {
    mount: PathBuf,
    lives: &'a Lives,
}

impl Client<'_> {
    /// As often as the daemon dies.
    fn insist<T>(&self, what: &str, mut act: impl FnMut() -> std::io::Result<T>) -> T {
        loop {
            let life = self.lives.now();
            match act() {
                Ok(done) => return done,
                Err(error) if died(&error) => {
                    let patience = Duration::from_secs(crate::node::support::PATIENCE_S);
                    let count = self.lives.count.lock().unwrap();
                    let (_count, late) =
                        self.lives.next.wait_timeout_while(count, patience, |now| *now == life).unwrap();
                    assert!(!late.timed_out(), "{what}: {error}, and no other life began");
                }
                Err(error) => panic!("{what}: {error}"),
            }
        }
    }

    fn make(&self, plan: &Plan) -> u64 {
        self.insist(&plan.line, || {
            let mut file = std::fs::File::options().read(true).write(true).open(self.mount.join("jobs/new"))?;
            let line = plan.line();
            file.write_all(line.as_bytes())?;
            let mut answer = String::new();
            file.read_to_string(&mut answer)?;
            Ok(answer.trim().parse().unwrap_or_else(|_| panic!("{line} was answered by {answer:?}")))
        })
    }

    /// Goes on where it was cut off: reading `in` tells what was taken.
    fn feed(&self, id: u64, input: &[u8]) {
        let path = self.mount.join(format!("jobs/{id}/in"));
        self.insist("in", || {
            let taken = std::fs::read(&path)?;
            assert!(input.starts_with(&taken), "job {id} was given {} bytes that nobody wrote", taken.len());
            let mut file = std::fs::File::options().write(true).open(&path)?;
            for part in input[taken.len()..].chunks(20_000) {
                // A write that was cut off is not repeated, but looked at anew.
                let written = file.write(part)?;
                assert_eq!(written, part.len());
            }
            Ok(())
        });
        let ctl = self.mount.join(format!("jobs/{id}/ctl"));
        // It may have ended: then it has read all.
        self.insist("go", || std::fs::File::options().write(true).open(&ctl)?.write_all(b"go\n"));
    }

    fn read(&self, id: u64, name: &str) -> Vec<u8> {
        let path = self.mount.join(format!("jobs/{id}/{name}"));
        self.insist(name, || std::fs::read(&path))
    }

    fn check(&self, id: u64, plan: &Plan) {
        let state = self.read(id, "wait");
        let result = String::from_utf8(self.read(id, "result")).unwrap();
        let about = || format!("job {id}, {}: {result}", plan.line);
        assert_eq!(state, if plan.code == 0 { &b"succeeded\n"[..] } else { b"failed\n" }, "{}", about());
        assert!(result.contains(&format!("\nexit code {}\n", plan.code)), "{}", about());
        assert!(result.contains("\nattempt 1\n"), "it was lost, and run again: {}", about());
        for (name, expected) in [("out", &plan.out), ("err", &plan.err)] {
            let seen = self.read(id, name);
            assert!(seen == *expected, "{name}: {} bytes instead of {}: {}", seen.len(), expected.len(), about());
        }
    }

    fn play(&self, plans: &[Plan], done: &AtomicUsize) {
        for some in plans.chunks(usize::try_from(AT_A_TIME).unwrap()) {
            let ids: Vec<u64> = some.iter().map(|plan| self.make(plan)).collect();
            for (id, plan) in ids.iter().zip(some) {
                if let Some(input) = &plan.input {
                    self.feed(*id, input);
                }
            }
            for (id, plan) in ids.iter().zip(some) {
                self.check(*id, plan);
                done.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

/// So many jobs, and a SIGKILL about every `pause`.
fn many(jobs: u64, pause: Duration) {
    let seed = std::env::var("BLIXARD_SEED").ok().and_then(|s| s.parse().ok()).unwrap_or(u64::from(std::process::id()));
    println!("BLIXARD_SEED={seed} plays the same choices again");
    let mut random = Random(seed);
    let plans: Vec<Vec<Plan>> = (0..CLIENTS)
        .map(|client| {
            (client..jobs).step_by(usize::try_from(CLIENTS).unwrap()).map(|at| Plan::new(at, &mut random)).collect()
        })
        .collect();
    let mut node = Node::qemu();
    let (lives, done, begun) = (Lives::default(), AtomicUsize::new(0), Instant::now());
    let mut kills = 0;
    std::thread::scope(|scope| {
        let clients: Vec<_> = plans
            .iter()
            .map(|plans| {
                let (client, done) = (Client { mount: node.mount(), lives: &lives }, &done);
                scope.spawn(move || client.play(plans, done))
            })
            .collect();
        while !clients.iter().all(|client| client.is_finished()) {
            // The moment of the kill is what is random here; nothing is waited for.
            let most = u64::try_from(pause.as_millis()).unwrap();
            std::thread::sleep(Duration::from_millis(most / 2 + random.below(most)));
            node.kill();
            kills += 1;
            node.start();
            lives.begin();
        }
        clients.into_iter().for_each(|client| client.join().unwrap());
    });
    println!("{} jobs, {kills} kills, {:?}", done.load(Ordering::Relaxed), begun.elapsed());
    assert_eq!(done.into_inner() as u64, jobs);
    assert!(kills > 1, "nobody was killed: that proves nothing");
    assert_eq!(node.read("jobs/list").lines().count() as u64, 1 + jobs, "each was made once");
    until(&node, "that no process of a job is left", || node.job_processes().is_empty());
    leaves_nothing(&node);
}

#[test]
fn some_jobs_through_some_kills() {
    many(24, Duration::from_millis(700));
}

mod soak {
    #[test]
    fn three_hundred_jobs_and_a_kill_every_second() {
        super::many(300, std::time::Duration::from_secs(1));
    }

    #[test]
    fn a_thousand_jobs_and_a_kill_every_second() {
        super::many(1_000, std::time::Duration::from_secs(1));
    }
}
