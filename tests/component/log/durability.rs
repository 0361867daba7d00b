//! Log durability. After a crash or file corruption, either every acknowledged write is present or the start is refused
//! with advice.
//!
//! The store runs in child processes: they rerun the first test, which takes the child's role if an environment
//! variable is set.

use blixard::engine::log::{LogError, RaftLog, RaftMember, RaftOptions};
use blixard::engine::state::{Command as Verb, NodeId, Principal, Role};
use blixard::engine::{DataDir, Engine, EngineOptions};
use blixard::util::clock::HybridClock;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

/// The child's task, as `MODE DIR`.
const CHILD_ENV: &str = "BLIXARD_DURABILITY_CHILD";
/// Frequent enough that a test with a few thousand entries sees many snapshots.
const SNAPSHOT_EVERY: u64 = 300;
/// In Raft entries, each of which batches the submissions of up to sixteen writers.
const RAFT_LOG_KEEP: u64 = 10;

async fn open_engine(dir: &Path, accept_loss: bool) -> Result<(Engine, DataDir), LogError> {
    let data = DataDir::open(dir).unwrap();
    let options = RaftOptions { accept_loss, raft_log_keep: RAFT_LOG_KEEP, ..RaftOptions::default() };
    let (log, committed) = RaftLog::open(&data.path().join("log"), &RaftMember::standalone(1), options).await?;
    let options = EngineOptions {
        audit_dir: Some(data.path().join("audit")),
        snapshot_every_records: SNAPSHOT_EVERY,
        // Long enough for a host loaded with other tests.
        submit_timeout: Duration::from_secs(60),
        ..EngineOptions::default()
    };
    let clock = Arc::new(HybridClock::system());
    let engine = Engine::open_with(Arc::new(log), committed, clock, NodeId(1), data.boot(), options).await?;
    Ok((engine, data))
}

fn init() -> Vec<Verb> {
    vec![Verb::Init {
        cluster: "test".into(),
        node: "alpha".into(),
        admin: "root".into(),
        admin_uid: 0,
        rules: Some(blixard::engine::state::ENTRY_FORMAT),
    }]
}

fn user(name: &str) -> Vec<Verb> {
    vec![Verb::UserSet { name: name.to_owned(), role: Role::Operator, uid: None }]
}

async fn run_as_child(task: &str) {
    // Terminate the line that the test harness has started.
    println!();
    let (mode, dir) = task.split_once(' ').unwrap();
    match mode {
        "write" => write(Path::new(dir)).await,
        "check" => check(Path::new(dir), false).await,
        "check-accept" => check(Path::new(dir), true).await,
        other => panic!("unknown mode: {other}"),
    }
}

/// Runs sixteen writers until killed. Prints a line for each acknowledged entry.
async fn write(dir: &Path) {
    let (engine, data) = open_engine(dir, false).await.unwrap();
    if engine.state().seq() == 0 {
        engine.submit(Principal::Agent, init()).await.unwrap();
    }
    let writers = (0..16).map(|writer| {
        let (engine, boot) = (engine.clone(), data.boot());
        tokio::spawn(async move {
            for n in 0.. {
                let name = format!("u{boot}-{writer}-{n}");
                engine.submit(Principal::User("root".into()), user(&name)).await.unwrap();
                writeln!(std::io::stdout().lock(), "acknowledged {name}").unwrap();
            }
        })
    });
    futures::future::join_all(writers.collect::<Vec<_>>()).await;
}

/// Opens the store and prints its users, one per line, or the reason why it cannot be opened.
async fn check(dir: &Path, accept_loss: bool) {
    let (engine, _data) = match open_engine(dir, accept_loss).await {
        Ok(opened) => opened,
        Err(error) => {
            println!("refused {error}");
            std::process::exit(3);
        }
    };
    let state = engine.state();
    let mut out = std::io::stdout().lock();
    for user in state.users.iter() {
        writeln!(out, "user {}", user.name).unwrap();
    }
    writeln!(out, "seq {} hash {:?}", state.seq(), state.hash()).unwrap();
    drop(out);
    // The store must also accept new writes.
    engine.submit(Principal::User("root".into()), user("afterwards")).await.unwrap();
    let _all = audited_users(&engine).await;
    engine.close().await;
}

fn spawn(mode: &str, dir: &Path) -> Child {
    let path = std::any::type_name_of_val(&acknowledged_writes_survive_a_kill_exactly_once);
    let (_crate, test) = path.split_once("::").unwrap();
    Command::new(std::env::current_exe().unwrap())
        .args(["--exact", test, "--nocapture", "--test-threads=1"])
        .env(CHILD_ENV, format!("{mode} {}", dir.display()))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

/// The output of a checking child.
#[derive(Debug)]
struct CheckReport {
    users: BTreeSet<String>,
    summary: String,
    refusal: Option<String>,
    /// The exit status and stderr.
    exit: String,
}

fn run_check(mode: &str, dir: &Path) -> CheckReport {
    let output = spawn(mode, dir).wait_with_output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let lines =
        |word: &str| text.lines().filter_map(|line| line.strip_prefix(word).map(str::to_owned)).collect::<Vec<_>>();
    let stderr = String::from_utf8_lossy(&output.stderr);
    CheckReport {
        users: lines("user ").into_iter().collect(),
        summary: lines("seq ").join(""),
        refusal: lines("refused ").into_iter().next(),
        exit: format!("{:?} signal {:?} {stderr}", output.status.code(), output.status.signal()),
    }
}

impl CheckReport {
    fn seq(&self) -> u64 {
        self.summary.split(' ').next().unwrap().parse().unwrap()
    }
}

/// Lets a child write until `count` entries are acknowledged, then kills it.
fn write_and_kill(dir: &Path, count: usize) -> Vec<String> {
    let mut child = spawn("write", dir);
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut acknowledged = Vec::new();
    for line in lines.by_ref() {
        acknowledged.extend(line.unwrap().strip_prefix("acknowledged ").map(str::to_owned));
        if acknowledged.len() == count {
            child.kill().unwrap();
        }
    }
    let mut stderr = child.stderr.take().unwrap();
    let status = child.wait().unwrap();
    let mut text = String::new();
    std::io::Read::read_to_string(&mut stderr, &mut text).unwrap();
    assert_eq!(status.signal(), Some(9), "the child exited by itself: {text}");
    acknowledged
}

/// The created user names in the audit log, including duplicates.
async fn audited_users(engine: &Engine) -> Vec<String> {
    let mut names = Vec::new();
    let (mut after, mut expected) = (0, 1);
    loop {
        let page = engine.audit_after(after, 1000).await.unwrap();
        let Some(last) = page.lines.last() else { return names };
        for line in &page.lines {
            let seq: u64 = line.split(' ').next().unwrap().parse().unwrap();
            assert_eq!(seq, expected, "gap or duplicate in the audit log");
            expected += 1;
            if line.contains(" result=created:") {
                names.extend(line.split_once("users/").map(|(_, rest)| rest.split(' ').next().unwrap().to_owned()));
            }
        }
        after = last.split(' ').next().unwrap().parse().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_a_kill_exactly_once() {
    if let Ok(task) = std::env::var(CHILD_ENV) {
        return run_as_child(&task).await;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut acknowledged = Vec::new();
    for round in 0..8 {
        acknowledged.extend(write_and_kill(dir.path(), 1 + 137 * round));
    }
    let (engine, _data) = open_engine(dir.path(), false).await.unwrap();
    let state = engine.state();
    let users: BTreeSet<String> = state.users.iter().map(|user| user.name.clone()).collect();
    for name in &acknowledged {
        assert!(users.contains(name), "{name} was acknowledged but lost");
    }
    let audit = audited_users(&engine).await;
    let unique: BTreeSet<&String> = audit.iter().collect();
    assert_eq!(unique.len(), audit.len(), "a write was applied twice");
    assert!(acknowledged.iter().all(|name| unique.contains(name)));
    assert!(users.len() >= acknowledged.len());
    engine.close().await;
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target)
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

fn files(dir: &Path, filter: impl Fn(&Path) -> bool + Copy) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path, filter));
        } else if filter(&path) {
            found.push(path);
        }
    }
    found
}

/// The length without trailing zeros. The store preallocates its files.
fn used_len(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

/// `count` deterministic offsets spread over `length`.
fn offsets(length: usize, count: usize) -> impl Iterator<Item = usize> {
    (0..count).map(move |n| (n * 2 + 1) * length / (count * 2) + n * 7 % 5)
}

/// Flips a bit at `count` offsets in each matching file, one at a time, and checks the next start.
fn flip_and_check(filter: impl Fn(&Path) -> bool + Copy, count: usize, entries: usize) {
    let dir = tempfile::tempdir().unwrap();
    let mut acknowledged = write_and_kill(dir.path(), entries);
    // On a busy disk the kill may come before the first snapshot.
    for _ in (0..10).take_while(|_| files(dir.path(), filter).is_empty()) {
        acknowledged.extend(write_and_kill(dir.path(), entries));
    }
    let intact = tempfile::tempdir().unwrap();
    copy_dir(dir.path(), intact.path());
    let before = run_check("check", intact.path());
    assert_eq!(before.refusal, None, "{before:?}");
    assert!(acknowledged.iter().all(|name| before.users.contains(name)));
    let mark = std::fs::read(dir.path().join("log/mark")).unwrap();
    let watermark_seq = u64::from_le_bytes(mark[8..16].try_into().unwrap());
    let damaged_files = files(dir.path(), filter);
    assert!(!damaged_files.is_empty(), "no file matches");
    let (mut recovered, mut refused) = (0, 0);
    for file in damaged_files {
        let bytes = std::fs::read(&file).unwrap();
        for offset in offsets(used_len(&bytes), count).filter(|offset| *offset < bytes.len()) {
            let trial = tempfile::tempdir().unwrap();
            copy_dir(dir.path(), trial.path());
            let target = trial.path().join(file.strip_prefix(dir.path()).unwrap());
            let mut damaged = bytes.clone();
            damaged[offset] ^= 0x40;
            std::fs::write(&target, damaged).unwrap();
            let after = run_check("check", trial.path());
            let context = format!("byte {offset} of {}: {:?} {}", file.display(), after.refusal, after.exit);
            match &after.refusal {
                None => {
                    assert_ne!(after.summary, "", "no output after {context}");
                    let same = after.summary == before.summary;
                    // Trailing entries that were on disk but not yet acknowledged may be lost.
                    let acknowledged_intact =
                        after.seq() >= watermark_seq && acknowledged.iter().all(|name| after.users.contains(name));
                    assert!(
                        same || (acknowledged_intact && after.seq() < before.seq()),
                        "undetected corruption after {context}"
                    );
                    recovered += 1;
                }
                Some(message) => {
                    assert!(message.contains("--accept-loss") || message.contains("remove it"), "no advice: {context}");
                    refused += 1;
                }
            }
        }
    }
    eprintln!("recovered {recovered}, refused {refused}");
}

#[test]
fn corrupt_log_is_recovered_or_refused() {
    flip_and_check(|path| path.parent().is_some_and(|dir| dir.ends_with("log/raft")), 16, 400);
}

#[test]
fn corrupt_snapshot_is_recovered_or_refused() {
    flip_and_check(|path| path.parent().is_some_and(|dir| dir.ends_with("log/snapshots")), 6, 800);
}

#[test]
fn corrupt_watermark_or_secret_is_recovered_or_refused() {
    flip_and_check(|path| path.ends_with("log/mark") || path.ends_with("log/secret"), 4, 50);
}

#[test]
fn truncated_log_opens_only_with_accept_loss() {
    let dir = tempfile::tempdir().unwrap();
    let earlier = write_and_kill(dir.path(), 200);
    let copied = tempfile::tempdir().unwrap();
    copy_dir(dir.path(), copied.path());
    let later = write_and_kill(dir.path(), 200);
    // Combine the old store with the current watermark, as after lost disk writes or a partial restore.
    let mark = std::fs::read(dir.path().join("log/mark")).unwrap();
    std::fs::remove_dir_all(dir.path().join("log")).unwrap();
    copy_dir(&copied.path().join("log"), &dir.path().join("log"));
    std::fs::write(dir.path().join("log/mark"), mark).unwrap();
    let refused = run_check("check", dir.path());
    assert!(refused.refusal.as_ref().is_some_and(|message| message.contains("--accept-loss")), "{refused:?}");
    let accepted = run_check("check-accept", dir.path());
    assert_eq!(accepted.refusal, None, "{accepted:?}");
    assert!(earlier.iter().all(|name| accepted.users.contains(name)));
    assert!(!later.iter().any(|name| accepted.users.contains(name)));
    // Later starts are normal, and the audit log is consistent.
    let again = run_check("check", dir.path());
    assert_eq!(again.refusal, None, "{again:?}");
    assert!(again.users.contains("afterwards"));
}

#[test]
fn missing_log_is_refused_instead_of_starting_empty() {
    let dir = tempfile::tempdir().unwrap();
    write_and_kill(dir.path(), 100);
    std::fs::remove_dir_all(dir.path().join("log/raft")).unwrap();
    std::fs::remove_dir_all(dir.path().join("log/snapshots")).unwrap();
    let refused = run_check("check", dir.path());
    assert!(refused.refusal.as_ref().is_some_and(|message| message.contains("--accept-loss")), "{refused:?}");
}
