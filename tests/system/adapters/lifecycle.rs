//! Job start, termination and exit reporting.

use super::fixture::{Fixture, MIB, text, with_timeout};
use blixard::engine::adapters::{AdapterError, AttemptOutcome, OutputStream};
use std::time::Duration;

/// Commands, and the number of processes that they leave running.
pub(super) const LEFTOVERS: [(&str, u32); 2] =
    [("sleep 1000 & sleep 1000 & sleep 0.2", 2), ("true & wait; sleep 1000 & sleep 0.2; kill $!", 0)];

#[tokio::test]
async fn exit_codes_and_signals_are_reported_exactly() {
    let Some(fixture) = Fixture::new() else { return };
    let cases = [
        ("exit 0", AttemptOutcome::Code(0)),
        ("exit 7", AttemptOutcome::Code(7)),
        ("exit 255", AttemptOutcome::Code(255)),
        // A shell's 128+n exit code is not reported as a signal.
        ("exit 137", AttemptOutcome::Code(137)),
        ("kill -KILL $$", AttemptOutcome::Signal(9)),
        ("kill -TERM $$", AttemptOutcome::Signal(15)),
        ("kill -SEGV $$", AttemptOutcome::Signal(11)),
        ("kill -40 $$", AttemptOutcome::Signal(40)),
    ];
    for (command, how) in cases {
        let spec = fixture.spec(command);
        let (exit, ..) = fixture.run(&spec).await;
        assert_eq!(exit.outcome, how, "{command}");
        assert!(exit.started_ms > 1_600_000_000_000 && exit.ended_ms >= exit.started_ms, "{exit:?}");
        assert!(
            !exit.out_of_memory && !exit.out_truncated && !exit.err_truncated && exit.files_lost.is_empty(),
            "{exit:?}"
        );
        fixture.remove_and_assert_clean(&spec).await;
    }
    assert_eq!(fixture.cgroups(), Vec::<String>::new());
}

#[tokio::test]
async fn probe_succeeds_and_leaves_nothing() {
    let Some(fixture) = Fixture::new() else { return };
    with_timeout(fixture.adapter().probe()).await.unwrap();
    assert_eq!(std::fs::read_dir(fixture.dir()).unwrap().count(), 0, "the probe leaves nothing behind");
    assert_eq!(fixture.adapter().name(), "process");
}

#[tokio::test]
async fn exec_failure_is_attributed_to_the_job() {
    let Some(fixture) = Fixture::new() else { return };
    for (program, reason) in [("no-such-program", "No such file"), ("/etc/passwd", "denied"), ("/usr", "denied")] {
        let mut spec = fixture.spec("");
        spec.argv = vec![program.to_owned()];
        let (exit, out, err) = fixture.run(&spec).await;
        assert!(
            matches!(&exit.outcome, AttemptOutcome::NotStarted(s) if s.contains(program) && s.contains(reason)),
            "{exit:?}"
        );
        assert!(out.is_empty() && err.is_empty());
        fixture.remove_and_assert_clean(&spec).await;
    }
}

#[tokio::test]
async fn invalid_specs_are_rejected() {
    let Some(fixture) = Fixture::new() else { return };
    let good = fixture.spec("true");
    let mut bad: Vec<(&str, _)> = Vec::new();
    let mut with = |word, change: &dyn Fn(&mut blixard::engine::adapters::AttemptSpec)| {
        let mut spec = good.clone();
        change(&mut spec);
        bad.push((word, spec));
    };
    with("program", &|o| o.argv.clear());
    with("program", &|o| o.argv = vec![String::new()]);
    with("NUL", &|o| o.argv.push("a\0b".into()));
    with("NUL", &|o| o.env.push(("A".into(), "a\0b".into())));
    with("name", &|o| o.env.push(("A=B".into(), "c".into())));
    with("name", &|o| o.env.push((String::new(), "c".into())));
    with("131071", &|o| o.argv.push("x".repeat(131_072)));
    with("1048576", &|o| o.argv.extend(vec!["x".repeat(100_000); 11]));
    with("CPU", &|o| o.cpus = 0);
    with("memory", &|o| o.memory_bytes = MIB);
    with("disk=", &|o| o.disk_bytes = 1 << 40);
    for (word, spec) in bad {
        match with_timeout(fixture.adapter().start(&spec)).await {
            Err(AdapterError::Refused(reason)) => assert!(reason.contains(word), "{reason}"),
            other => panic!("{word}: {:?}", other.map(|_| "started")),
        }
    }
    // The rejected specs started nothing in the directory.
    assert!(with_timeout(fixture.adapter().adopt(&good.run_dir)).await.unwrap().is_none());
    let (exit, ..) = fixture.run(&good).await;
    assert_eq!(exit.outcome, AttemptOutcome::Code(0));
    // A second start in the same directory fails.
    match with_timeout(fixture.adapter().start(&good)).await {
        Err(AdapterError::Failed(reason)) => assert!(reason.contains("already used"), "{reason}"),
        other => panic!("{:?}", other.map(|_| "started")),
    }
    let adopted = with_timeout(fixture.adapter().adopt(&good.run_dir)).await.unwrap().unwrap();
    assert_eq!(with_timeout(adopted.ended()).await.unwrap(), exit);
}

#[tokio::test]
async fn resource_usage_is_reported() {
    let Some(fixture) = Fixture::new() else { return };
    let spec = fixture.spec(
        "i=0; while [ $i -lt 200000 ]; do i=$((i+1)); done; head -c 20000000 /dev/zero | tail -c 20000000 | wc -c",
    );
    let (exit, out, _) = fixture.run(&spec).await;
    assert_eq!(text(&out), "20000000\n");
    assert!(exit.cpu_ms >= 50 && exit.cpu_ms < 60_000, "{exit:?}");
    let peak = exit.memory_peak_bytes.unwrap();
    assert!((20 * MIB..128 * MIB).contains(&peak), "tail buffers all its input: {exit:?}");
}

#[tokio::test]
async fn job_gets_its_environment_uid_and_hostname() {
    let Some(fixture) = Fixture::new() else { return };
    let mut spec = fixture.spec("env | sort; id -u; hostname; pwd");
    (spec.index, spec.scheduled_ms) = (Some(3), Some(1_766_284_200_900));
    spec.attempt = 7;
    spec.env = vec![("COLOUR".into(), "blue green".into()), ("LANG".into(), "C".into())];
    let (_, out, _) = fixture.run(&spec).await;
    let (out, job, uid) = (text(&out), spec.job, blixard::engine::host::job_uid(spec.job));
    let expected = format!(
        "BLIXARD_ATTEMPT=7\n\
         BLIXARD_DUE=1766284200\n\
         BLIXARD_INDEX=3\n\
         BLIXARD_JOB={job}\n\
         COLOUR=blue green\n\
         HOME=/work\n\
         LANG=C\n\
         LOGNAME=job\n\
         PATH=/usr/local/bin:/usr/bin:/bin:/usr/local/sbin:/usr/sbin:/sbin\n\
         PWD=/work\n\
         SHELL=/bin/sh\n\
         TMPDIR=/tmp\n\
         USER=job\n\
         {uid}\n\
         job-{job}\n\
         /work\n"
    );
    assert_eq!(out, expected);
}

#[tokio::test]
async fn timeout_sends_sigterm_first() {
    let Some(fixture) = Fixture::new() else { return };
    let mut spec = fixture.spec("trap 'echo bye; exit 0' TERM; echo ready; sleep 60 & wait");
    spec.grace_ms = 60_000;
    let (exit, out, _) = fixture.run_until_timeout(&mut spec, |exit| exit.out_bytes > "bye\n".len() as u64).await;
    assert_eq!(text(&out), "ready\nbye\n");
    assert!(Some(exit.ended_ms - exit.started_ms) >= spec.timeout_ms, "{exit:?}");
    fixture.remove_and_assert_clean(&spec).await;
}

#[tokio::test]
async fn job_ignoring_sigterm_is_killed_after_the_grace_period() {
    let Some(fixture) = Fixture::new() else { return };
    let stubborn = "trap '' TERM; echo ready; (trap '' TERM; sleep 60) & while :; do sleep 1; done";
    let mut spec = fixture.spec(stubborn);
    spec.grace_ms = 400;
    let (exit, ..) = fixture.run_until_timeout(&mut spec, |exit| exit.out_bytes > 0).await;
    assert!(exit.ended_ms - exit.started_ms >= spec.timeout_ms.unwrap() + 400, "{exit:?}");
    fixture.remove_and_assert_clean(&spec).await;

    let spec = fixture.spec(stubborn);
    let attempt = fixture.start(&spec).await;
    fixture.expect_stdout(&spec.run_dir, "ready\n").await;
    with_timeout(attempt.cancel(60_000)).await.unwrap();
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(!fixture.processes(&spec).is_empty(), "still within the grace period");
    // The shortest grace period wins, even if a longer one follows.
    with_timeout(attempt.cancel(200)).await.unwrap();
    with_timeout(attempt.cancel(60_000)).await.unwrap();
    assert_eq!(with_timeout(attempt.ended()).await.unwrap().outcome, AttemptOutcome::Cancelled);
    assert_eq!(fixture.processes(&spec), Vec::<u32>::new());
    with_timeout(attempt.cancel(0)).await.expect("cancelling a finished attempt succeeds");
    assert_eq!(attempt.pid(), None);
    fixture.remove_and_assert_clean(&spec).await;
}

#[tokio::test]
async fn descendants_die_with_the_job() {
    let Some(fixture) = Fixture::new() else { return };
    // Detach from the session, the parent and the standard streams, as a daemon does.
    let daemons = "for i in 1 2 3; do setsid sh -c 'trap \"\" TERM HUP; sleep 1000 & sleep 1000' </dev/null >/dev/null 2>&1 & \
         done; setsid setsid sleep 1000 & sleep 0.2; echo started";
    let spec = fixture.spec(daemons);
    let (exit, out, _) = fixture.run(&spec).await;
    assert_eq!((exit.outcome, text(&out).as_str()), (AttemptOutcome::Code(0), "started\n"));
    assert_eq!(fixture.processes(&spec), Vec::<u32>::new());
    fixture.remove_and_assert_clean(&spec).await;
}

#[tokio::test]
async fn processes_that_the_end_of_the_command_kills_are_counted() {
    let Some(fixture) = Fixture::new() else { return };
    for (command, count) in LEFTOVERS {
        let spec = fixture.spec(command);
        let (exit, ..) = fixture.run(&spec).await;
        assert_eq!((exit.outcome, exit.leftover_processes), (AttemptOutcome::Code(0), count), "{command}");
        fixture.remove_and_assert_clean(&spec).await;
    }
}

#[tokio::test]
async fn exit_wakes_all_waiters_and_a_running_job_can_be_removed() {
    let Some(fixture) = Fixture::new() else { return };
    let spec = fixture.spec("sleep 1000");
    let attempt = fixture.start(&spec).await;
    let waiters: Vec<_> = (0..5)
        .map(|_| {
            let attempt = attempt.clone();
            tokio::spawn(async move { attempt.ended().await })
        })
        .collect();
    tokio::time::sleep(Duration::from_millis(50)).await;
    with_timeout(attempt.cancel(0)).await.unwrap();
    for waiter in waiters {
        assert_eq!(with_timeout(waiter).await.unwrap().unwrap().outcome, AttemptOutcome::Cancelled);
    }
    let spec = fixture.spec("trap '' TERM; sleep 1000");
    fixture.start(&spec).await;
    fixture.remove_and_assert_clean(&spec).await;
    let mut output = fixture.adapter().output(&spec.run_dir, OutputStream::Out).await.unwrap();
    assert_eq!(with_timeout(output.read(0, 10)).await.unwrap(), "", "a removed attempt has no output");
}

#[tokio::test]
async fn output_files_are_collected() {
    let Some(fixture) = Fixture::new() else { return };
    let spec = fixture
        .spec("mkdir -p made/x; echo out > made/x/b; ln -s /etc/shadow made/link; mkfifo p; chmod 4755 made/x/b");
    let (exit, out, err) = fixture.run(&spec).await;
    assert_eq!((exit.outcome, text(&out), text(&err)), (AttemptOutcome::Code(0), String::new(), String::new()));
    assert_eq!(exit.files_lost, ["p: not a regular file, directory or link"]);
    let files = spec.run_dir.join("files");
    assert_eq!(std::fs::read_to_string(files.join("made/x/b")).unwrap(), "out\n");
    let metadata = std::fs::metadata(files.join("made/x/b")).unwrap();
    use std::os::unix::fs::MetadataExt;
    assert_eq!((metadata.uid(), metadata.mode() & 0o7777), (0, 0o755), "owned by root, without the setuid bit");
    assert_eq!(std::fs::read_link(files.join("made/link")).unwrap().to_str(), Some("/etc/shadow"));
    assert!(!spec.run_dir.join("files.new").exists());
    fixture.remove_and_assert_clean(&spec).await;
}

/// Uses a small file system, half of which is reserved for the host.
#[tokio::test]
async fn job_output_does_not_fill_the_host_disk() {
    let Some(fixture) = Fixture::new() else { return };
    let spec = fixture.spec("head -c 6M /dev/zero > large; echo 1 > small; head -c 3M /dev/zero");
    let flags = rustix::mount::MountFlags::empty();
    rustix::mount::mount("tmpfs", &spec.run_dir, "tmpfs", flags, Some(c"size=8M")).unwrap();
    let (exit, out, _) = fixture.run(&spec).await;
    let files = spec.run_dir.join("files");
    let kept = (std::fs::read(files.join("small")).unwrap(), files.join("large").exists());
    let mut spec = fixture.spec("head -c 6M /dev/zero");
    spec.output_bytes_max = 7 * MIB;
    rustix::mount::mount("tmpfs", &spec.run_dir, "tmpfs", flags, Some(c"size=8M")).unwrap();
    let (second, truncated, _) = fixture.run(&spec).await;
    for dir in fixture.run_dirs() {
        // Removes everything except the directory itself, which is a mount point.
        with_timeout(fixture.adapter().remove(&dir)).await.unwrap_err();
        rustix::mount::unmount(&dir, rustix::mount::UnmountFlags::DETACH).unwrap();
    }
    assert_eq!((exit.outcome, out.len() as u64, kept), (AttemptOutcome::Code(0), 3 * MIB, (b"1\n".to_vec(), false)));
    assert_eq!(exit.files_lost, ["large: not enough free space on the host's disk"]);
    assert!(
        second.out_truncated && (3 * MIB..=4 * MIB).contains(&(truncated.len() as u64)),
        "{second:?} {}",
        truncated.len()
    );
    assert!(truncated.ends_with(b" bytes more\n"));
}
