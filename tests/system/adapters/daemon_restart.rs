//! Jobs across daemon restarts. The daemon and the shim may each be killed at any time.

use super::fixture::{Fixture, processes_of, text, with_timeout};
use crate::support::wait::wait_for_async;
use blixard::engine::adapters::{Adapter, AdapterError, AttemptOutcome, AttemptSpec, OutputStream, ProcessAdapter};
use blixard::engine::host::job_uid;
use blixard::engine::host::process::{parent, start_ticks};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tokio::process::{Child, Command};

/// Set in a child process to the path of its [`Daemon`], as JSON.
const DAEMON_ENV: &str = "BLIXARD_TEST_DAEMON";

/// A daemon that a test can kill. The test runs itself again in a child process, and there takes the daemon's role.
#[derive(Serialize, Deserialize)]
struct Daemon {
    dir: PathBuf,
    tag: String,
    specs: Vec<AttemptSpec>,
}

impl Daemon {
    /// Starts the child process, and waits until it has taken its role.
    async fn spawn(fixture: &Fixture, specs: &[AttemptSpec]) -> Child {
        let daemon = Daemon { dir: fixture.dir().to_owned(), tag: fixture.tag().to_owned(), specs: specs.to_vec() };
        let path = fixture.dir().join("daemon.json");
        std::fs::write(&path, serde_json::to_vec(&daemon).unwrap()).unwrap();
        // libtest names each test's thread after the test.
        let test = std::thread::current().name().unwrap().to_owned();
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", &test, "--nocapture"])
            .env(DAEMON_ENV, &path)
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        wait_for_async("the daemon to start", || {
            assert_eq!(child.try_wait().unwrap(), None, "the child process of {test} exited");
            !path.exists()
        })
        .await;
        child
    }

    /// `Some` in the child process. Removing the file tells the parent that the role is taken.
    fn role() -> Option<Daemon> {
        let path = std::env::var_os(DAEMON_ENV)?;
        let daemon = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        std::fs::remove_file(path).unwrap();
        Some(daemon)
    }

    fn adapter(&self) -> ProcessAdapter {
        ProcessAdapter::detect(Path::new(env!("CARGO_BIN_EXE_blixard")), &self.dir, &self.tag).unwrap()
    }

    /// Starts the first job, creates the file `started`, and feeds the job until this process is killed.
    async fn start_and_feed(self) {
        let adapter = self.adapter();
        let attempt = adapter.start(&self.specs[0]).await.unwrap();
        std::fs::write(self.dir.join("started"), "").unwrap();
        // More than the job reads or a pipe holds, so the kill comes in the middle of the write.
        let _ = attempt.feed(0, &b"line of input\n".repeat(100_000)).await;
        std::future::pending().await
    }
}

/// The shim's pid, from the file that it wrote.
fn shim_pid(spec: &AttemptSpec) -> Pid {
    let text = std::fs::read(spec.run_dir.join("shim")).unwrap();
    let shim: serde_json::Value = serde_json::from_slice(&text).unwrap();
    Pid::from_raw(shim["pid"].as_i64().unwrap() as i32).unwrap()
}

/// The pid of the zygote from which a daemon forks its shims.
fn zygote_pid(spec: &AttemptSpec) -> u32 {
    parent(shim_pid(spec).as_raw_pid().try_into().unwrap()).unwrap().expect("the shim is running")
}

async fn wait_for_exit(pid: u32) {
    wait_for_async(format!("process {pid} to exit"), || start_ticks(pid).unwrap().is_none()).await;
}

async fn wait_for_path(path: PathBuf) {
    wait_for_async(path.display(), || path.exists()).await;
}

#[tokio::test]
async fn job_survives_a_daemon_crash_without_data_loss() {
    if let Some(daemon) = Daemon::role() {
        return daemon.start_and_feed().await;
    }
    let Some(fixture) = Fixture::new() else { return };
    let mut spec =
        fixture.spec("echo begun; while [ ! -e /tmp/go ]; do sleep 0.02; done; sha256sum; echo to err >&2; exit 5");
    spec.input = true;
    let mut first_daemon = Daemon::spawn(&fixture, std::slice::from_ref(&spec)).await;
    wait_for_path(fixture.dir().join("started")).await;
    fixture.expect_stdout(&spec.run_dir, "begun\n").await;
    with_timeout(async {
        // The daemon has filled the pipe and is blocked in the middle of a chunk.
        let observer = fixture.adapter().adopt(&spec.run_dir).await.unwrap().unwrap();
        while observer.input_accepted().await.unwrap() < 65_536 {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    })
    .await;
    let zygote = zygote_pid(&spec);
    first_daemon.kill().await.unwrap();
    wait_for_exit(zygote).await;

    let second_adapter = fixture.restarted_adapter();
    let attempt = with_timeout(second_adapter.adopt(&spec.run_dir)).await.unwrap().expect("the job is running");
    let pid = attempt.pid().expect("the job is running");
    std::fs::write(format!("/proc/{pid}/root/tmp/go"), "").unwrap();
    // Resume at the accepted offset: each byte is read once.
    let all = b"line of input\n".repeat(100_000);
    let accepted = with_timeout(attempt.input_accepted()).await.unwrap();
    assert!((65_536..all.len() as u64).contains(&accepted), "{accepted}");
    with_timeout(attempt.feed(accepted, &all[accepted as usize..])).await.unwrap();
    with_timeout(attempt.end_input()).await.unwrap();
    let exit = with_timeout(attempt.ended()).await.unwrap();
    assert_eq!(exit.outcome, AttemptOutcome::Code(5), "{exit:?}");
    let sum: String = {
        use sha2::Digest;
        sha2::Sha256::digest(&all).iter().map(|byte| format!("{byte:02x}")).collect()
    };
    assert_eq!(text(&fixture.read_output(&spec.run_dir, OutputStream::Out).await), format!("begun\n{sum}  -\n"));
    assert_eq!(text(&fixture.read_output(&spec.run_dir, OutputStream::Err).await), "to err\n");
    fixture.remove_and_assert_clean(&spec).await;
}

#[tokio::test]
async fn timeout_while_the_daemon_is_down_is_reported_after_restart() {
    if let Some(daemon) = Daemon::role() {
        return daemon.start_and_feed().await;
    }
    let Some(fixture) = Fixture::new() else { return };
    let mut spec = fixture.spec("trap '' TERM; echo for ever; while :; do sleep 1; done");
    (spec.timeout_ms, spec.grace_ms) = (Some(5_000), 100);
    let mut first_daemon = Daemon::spawn(&fixture, std::slice::from_ref(&spec)).await;
    wait_for_path(fixture.dir().join("started")).await;
    first_daemon.kill().await.unwrap();
    // The timeout fires while no daemon runs.
    wait_for_path(spec.run_dir.join("exit")).await;
    assert_eq!(processes_of(job_uid(spec.job)), Vec::<u32>::new());
    let next = fixture.restarted_adapter();
    let (one, other) =
        tokio::join!(with_timeout(next.adopt(&spec.run_dir)), with_timeout(fixture.adapter().adopt(&spec.run_dir)));
    for attempt in [one, other] {
        let attempt = attempt.unwrap().unwrap();
        assert_eq!(with_timeout(attempt.ended()).await.unwrap().outcome, AttemptOutcome::TimedOut);
        assert_eq!(attempt.pid(), None);
    }
    assert_eq!(text(&fixture.read_output(&spec.run_dir, OutputStream::Out).await), "for ever\n");
    fixture.remove_and_assert_clean(&spec).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_daemons_can_adopt_the_same_attempt() {
    let Some(fixture) = Fixture::new() else { return };
    let mut spec = fixture.spec("cat");
    spec.input = true;
    fixture.start(&spec).await;
    let adapters = [fixture.restarted_adapter(), fixture.restarted_adapter()];
    let mut attempts = Vec::new();
    for adapter in &adapters {
        attempts.push(with_timeout(adapter.adopt(&spec.run_dir)).await.unwrap().unwrap());
    }
    assert!(attempts.iter().all(|attempt| attempt.pid().is_some()));
    // Both adapters feed the same bytes. The job reads them once.
    let all = "0123456789".repeat(30_000);
    let fed = attempts.iter().map(|attempt| with_timeout(attempt.feed(0, all.as_bytes())));
    for accepted in futures::future::join_all(fed).await {
        assert_eq!(accepted.unwrap(), all.len() as u64);
    }
    with_timeout(attempts[0].end_input()).await.unwrap();
    let exits = futures::future::join_all(attempts.iter().map(|attempt| with_timeout(attempt.ended()))).await;
    assert!(
        exits.iter().all(|end| end == &exits[0]) && exits[0].as_ref().unwrap().outcome == AttemptOutcome::Code(0),
        "{exits:?}"
    );
    assert_eq!(text(&fixture.read_output(&spec.run_dir, OutputStream::Out).await), all);
    let removed =
        futures::future::join_all(adapters.iter().map(|adapter| with_timeout(adapter.remove(&spec.run_dir)))).await;
    assert!(removed.iter().any(Result::is_ok), "{removed:?}");
    fixture.remove_and_assert_clean(&spec).await;
}

#[tokio::test]
async fn killing_the_shim_kills_the_job_and_reports_it_lost() {
    let Some(fixture) = Fixture::new() else { return };
    let stubborn =
        "echo ready; for i in 1 2 3; do setsid sh -c 'trap \"\" TERM HUP INT; while :; do sleep 1; done' & done; wait";
    for readopt in [false, true] {
        let spec = fixture.spec(stubborn);
        let attempt = fixture.start(&spec).await;
        fixture.expect_stdout(&spec.run_dir, "ready\n").await;
        kill_process(shim_pid(&spec), Signal::KILL).unwrap();
        // The original handle and a later adopter get the same result.
        let attempt = if readopt {
            with_timeout(fixture.restarted_adapter().adopt(&spec.run_dir)).await.unwrap().unwrap()
        } else {
            attempt
        };
        let exit = with_timeout(attempt.ended()).await.unwrap();
        assert!(
            matches!(&exit.outcome, AttemptOutcome::Lost(reason) if reason.contains("shim was killed")),
            "{exit:?}"
        );
        assert_eq!(exit.out_bytes, 6);
        assert_eq!(fixture.processes(&spec), Vec::<u32>::new(), "no process remains once the loss is reported");
        let later = with_timeout(fixture.adapter().adopt(&spec.run_dir)).await.unwrap().unwrap();
        assert_eq!(with_timeout(later.ended()).await.unwrap(), exit);
        assert_eq!(text(&fixture.read_output(&spec.run_dir, OutputStream::Out).await), "ready\n");
        fixture.remove_and_assert_clean(&spec).await;
    }
}

#[tokio::test]
async fn shims_share_a_zygote_and_survive_its_death() {
    let Some(fixture) = Fixture::new() else { return };
    let mut specs = ["read -r word; exit 3", "read -r word; exit 4", "exit 5"].map(|line| fixture.spec(line));
    specs[..2].iter_mut().for_each(|spec| spec.input = true);
    let [first, second, third] = &specs;
    let (one, other) = (fixture.start(first).await, fixture.start(second).await);
    assert_eq!(zygote_pid(first), zygote_pid(second));
    let killed = zygote_pid(first);
    kill_process(Pid::from_raw(killed.try_into().unwrap()).unwrap(), Signal::KILL).unwrap();
    wait_for_exit(killed).await;
    assert_eq!(fixture.run(third).await.0.outcome, AttemptOutcome::Code(5), "a new zygote is started");
    for (attempt, code) in [(one, 3), (other, 4)] {
        with_timeout(attempt.end_input()).await.unwrap();
        assert_eq!(
            with_timeout(attempt.ended()).await.unwrap().outcome,
            AttemptOutcome::Code(code),
            "existing shims keep running"
        );
    }
    for spec in &specs {
        fixture.remove_and_assert_clean(spec).await;
    }
}

#[tokio::test]
async fn frozen_shim_can_be_removed() {
    let Some(fixture) = Fixture::new() else { return };
    let spec = fixture.spec("echo ready; sleep 1000");
    fixture.start(&spec).await;
    fixture.expect_stdout(&spec.run_dir, "ready\n").await;
    kill_process(shim_pid(&spec), Signal::STOP).unwrap();
    fixture.remove_and_assert_clean(&spec).await;
}

#[tokio::test]
async fn unstarted_attempt_is_not_adopted() {
    let Some(fixture) = Fixture::new() else { return };
    let spec = fixture.spec("true");
    assert!(with_timeout(fixture.adapter().adopt(&spec.run_dir)).await.unwrap().is_none());
    assert!(with_timeout(fixture.adapter().adopt(&fixture.dir().join("nowhere"))).await.unwrap().is_none());
    with_timeout(fixture.adapter().remove(&fixture.dir().join("nowhere"))).await.unwrap();
    // Simulate a daemon killed after writing the plan but before starting the shim.
    let attempt = fixture.start(&spec).await;
    with_timeout(attempt.ended()).await.unwrap();
    for name in ["exit", "socket", "shim"] {
        std::fs::remove_file(spec.run_dir.join(name)).unwrap();
    }
    assert!(with_timeout(fixture.adapter().adopt(&spec.run_dir)).await.unwrap().is_none());
    fixture.remove_and_assert_clean(&spec).await;
}

#[tokio::test]
async fn job_from_a_previous_boot_is_lost() {
    let Some(fixture) = Fixture::new() else { return };
    let spec = fixture.spec("echo 1");
    let attempt = fixture.start(&spec).await;
    with_timeout(attempt.ended()).await.unwrap();
    // Simulate a host crash while the job was running.
    std::fs::remove_file(spec.run_dir.join("exit")).unwrap();
    let plan = std::fs::read_to_string(spec.run_dir.join("plan")).unwrap();
    let boot = blixard::engine::host::process::boot_id().unwrap();
    std::fs::write(spec.run_dir.join("plan"), plan.replace(&boot, "another")).unwrap();
    let found = with_timeout(fixture.adapter().adopt(&spec.run_dir)).await.unwrap().unwrap();
    let exit = with_timeout(found.ended()).await.unwrap();
    assert!(matches!(&exit.outcome, AttemptOutcome::Lost(reason) if reason.contains("host rebooted")), "{exit:?}");
    fixture.remove_and_assert_clean(&spec).await;
}

#[tokio::test]
async fn failed_start_reports_the_cause_and_leaves_nothing() {
    let Some(fixture) = Fixture::new() else { return };
    let spec = fixture.spec("true");
    // Make the shim fail to write its pid file.
    std::fs::write(spec.run_dir.join("shim"), "").unwrap();
    match with_timeout(fixture.adapter().start(&spec)).await {
        Err(AdapterError::Failed(reason)) => assert!(reason.contains("cannot sandbox the job: shim"), "{reason}"),
        other => panic!("{:?}", other.map(|_| "started")),
    }
    let found = with_timeout(fixture.adapter().adopt(&spec.run_dir)).await.unwrap().unwrap();
    let exit = with_timeout(found.ended()).await.unwrap();
    assert!(matches!(&exit.outcome, AttemptOutcome::HostFault(reason) if reason.contains("shim")), "{exit:?}");
    fixture.remove_and_assert_clean(&spec).await;
    let broken_adapter =
        ProcessAdapter::detect(Path::new("/nonexistent/blixard"), fixture.dir(), fixture.tag()).unwrap();
    let spec = fixture.spec("true");
    match with_timeout(broken_adapter.start(&spec)).await {
        Err(AdapterError::Failed(reason)) => assert!(reason.contains("/nonexistent/blixard"), "{reason}"),
        other => panic!("{:?}", other.map(|_| "started")),
    }
    assert!(
        matches!(with_timeout(broken_adapter.probe()).await, Err(AdapterError::Unavailable(reason)) if reason.contains("/nonexistent"))
    );
    fixture.remove_and_assert_clean(&spec).await;
}

mod slow {
    use super::*;
    use futures::StreamExt;
    use std::time::Duration;

    const JOBS: usize = 150;
    const CONCURRENCY: usize = 12;

    /// Acts like one run of the daemon: adopts started attempts, starts the others, and waits for all.
    async fn run_all(adapter: &dyn Adapter, specs: &[AttemptSpec]) -> Vec<AttemptOutcome> {
        let one = |spec: AttemptSpec| async move {
            let attempt = match adapter.adopt(&spec.run_dir).await.unwrap() {
                Some(attempt) => attempt,
                None => {
                    // Clear a partial start left by a previous run.
                    adapter.remove(&spec.run_dir).await.unwrap();
                    std::fs::create_dir_all(&spec.run_dir).unwrap();
                    adapter.start(&spec).await.unwrap()
                }
            };
            attempt.ended().await.unwrap().outcome
        };
        futures::stream::iter(specs.to_vec()).map(one).buffered(CONCURRENCY).collect().await
    }

    /// Every exit code and output byte is correct, however often the daemon is killed.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn many_jobs_survive_repeated_daemon_kills() {
        if let Some(daemon) = Daemon::role() {
            run_all(&daemon.adapter(), &daemon.specs).await;
            return std::future::pending().await;
        }
        let Some(fixture) = Fixture::new() else { return };
        let specs: Vec<AttemptSpec> = (0..JOBS)
            .map(|n| {
                fixture
                    .spec(&format!("sleep 0.$(({n} % 4)); seq {n} $(({n} + 2000)); echo {n} >&2; exit $(({n} % 200))"))
            })
            .collect();
        for uptime_ms in [30, 60, 90, 150, 250, 400, 700, 1_100] {
            let mut daemon = Daemon::spawn(&fixture, &specs).await;
            tokio::time::sleep(Duration::from_millis(uptime_ms)).await;
            daemon.kill().await.unwrap();
        }
        let adapter = fixture.restarted_adapter();
        let exits = with_timeout(run_all(&*adapter, &specs)).await;
        for (n, (spec, how)) in specs.iter().zip(exits).enumerate() {
            assert_eq!(how, AttemptOutcome::Code((n % 200) as u8), "{n}");
            let lines: String = (n..=n + 2000).map(|line| format!("{line}\n")).collect();
            assert!(text(&fixture.read_output(&spec.run_dir, OutputStream::Out).await) == lines, "{n}");
            assert_eq!(text(&fixture.read_output(&spec.run_dir, OutputStream::Err).await), format!("{n}\n"));
            fixture.remove_and_assert_clean(spec).await;
        }
        assert_eq!(fixture.cgroups(), Vec::<String>::new());
    }
}
