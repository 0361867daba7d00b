//! Jobs in real VMs: they behave like process jobs, and any damage stays inside the guest.

use super::fixture::{Fixture, MIB, text, with_timeout};
use crate::support::wait::wait_for_async;
use blixard::engine::adapters::{Adapter, AdapterError, AttemptOutcome, OutputStream};
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vm_job_reports_output_exit_code_and_usage() {
    let Some(fixture) = Fixture::with_vms() else { return };
    let mut spec = fixture.spec(
        "dd if=/dev/zero of=/dev/null bs=20M count=2 2>/dev/null; echo out $A $BLIXARD_JOB; echo err >&2; pwd; uname \
         -r >&2; exit 7",
    );
    spec.env = vec![("A".into(), "it's \n two lines".into())];
    let (exit, out, err) = fixture.run(&spec).await;
    let host = rustix::system::uname().release().to_string_lossy().into_owned();
    assert_eq!(exit.outcome, AttemptOutcome::Code(7), "{exit:?} {}", text(&err));
    assert_eq!(text(&out), format!("out it's two lines {}\n/work\n", spec.job));
    assert!(
        text(&err).starts_with("err\n") && !text(&err).contains(&host),
        "the job runs its own kernel: {}",
        text(&err)
    );
    // The usage is that of dd, not of QEMU.
    assert!(exit.cpu_ms > 0 && (19 * MIB..24 * MIB).contains(&exit.memory_peak_bytes.unwrap()), "{exit:?}");
    fixture.remove_and_assert_clean(&spec).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_guest_counts_the_processes_that_the_end_of_the_command_kills() {
    let Some(fixture) = Fixture::with_vms() else { return };
    for (command, count) in super::lifecycle::LEFTOVERS {
        let spec = fixture.spec(command);
        let (exit, ..) = fixture.run(&spec).await;
        assert_eq!((exit.outcome, exit.leftover_processes), (AttemptOutcome::Code(0), count), "{command}");
        fixture.remove_and_assert_clean(&spec).await;
    }
}

/// The daemon may restart while the guest boots, reads or writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn io_is_lossless_across_daemon_restarts() {
    let Some(fixture) = Fixture::with_vms() else { return };
    let mut spec = fixture.spec("cat; echo end >&2");
    spec.input = true;
    drop(fixture.start(&spec).await);
    let all: Vec<u8> = (0..700_000_u32).flat_map(u32::to_le_bytes).collect();
    let half = all.len() / 2 + 3;
    let attempt = with_timeout(fixture.restarted_adapter().adopt(&spec.run_dir)).await.unwrap().unwrap();
    assert_eq!(with_timeout(attempt.feed(0, &all[..half])).await.unwrap(), half as u64);
    let attempt = with_timeout(fixture.restarted_adapter().adopt(&spec.run_dir)).await.unwrap().unwrap();
    assert_eq!(with_timeout(attempt.input_accepted()).await.unwrap(), half as u64);
    // Input that was already delivered is skipped; a gap is rejected.
    assert_eq!(with_timeout(attempt.feed(10, &all[10..])).await.unwrap(), all.len() as u64);
    let gap = with_timeout(attempt.feed(all.len() as u64 + 1, b"x")).await;
    assert_eq!(gap, Err(AdapterError::InputGap(all.len() as u64)));
    with_timeout(attempt.end_input()).await.unwrap();
    assert_eq!(with_timeout(attempt.ended()).await.unwrap().outcome, AttemptOutcome::Code(0));
    assert!(fixture.read_output(&spec.run_dir, OutputStream::Out).await == all);
    assert_eq!(text(&fixture.read_output(&spec.run_dir, OutputStream::Err).await), "end\n");
    fixture.remove_and_assert_clean(&spec).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancel_sends_sigterm_then_kills_the_vm() {
    let Some(fixture) = Fixture::with_vms() else { return };
    let mut spec = fixture.spec("trap 'echo bye; exit 0' TERM; echo on; while :; do sleep 0.1; done");
    (spec.grace_ms, spec.timeout_ms) = (60_000, None);
    let attempt = fixture.start(&spec).await;
    fixture.expect_stdout(&spec.run_dir, "on\n").await;
    with_timeout(attempt.cancel(60_000)).await.unwrap();
    assert_eq!(with_timeout(attempt.ended()).await.unwrap().outcome, AttemptOutcome::Cancelled);
    assert_eq!(text(&fixture.read_output(&spec.run_dir, OutputStream::Out).await), "on\nbye\n");

    let mut spec = fixture.spec("trap '' TERM; echo on; while :; do sleep 0.1; done");
    spec.timeout_ms = None;
    let attempt = fixture.start(&spec).await;
    fixture.expect_stdout(&spec.run_dir, "on\n").await;
    with_timeout(attempt.cancel(300)).await.unwrap();
    assert_eq!(with_timeout(attempt.ended()).await.unwrap().outcome, AttemptOutcome::Cancelled);
    fixture.remove_and_assert_clean(&spec).await;
}

/// Each pre-booted VM runs one job. Unused ones stop with the daemon.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pre_booted_vms_are_used_once() {
    let Some(fixture) = Fixture::with_vms() else { return };
    let pool = Arc::new(fixture.pool());
    let stop = CancellationToken::new();
    let pool_task = tokio::spawn({
        let (pool, stop) = (pool.clone(), stop.clone());
        async move { pool.run_background(stop).await }
    });
    let run = async |command: &str| {
        let spec = fixture.spec(command);
        let attempt = with_timeout(pool.start(&spec)).await.unwrap();
        (spec, with_timeout(attempt.ended()).await.unwrap())
    };
    let (first, exit) = run("echo 1 > /seen; cat /proc/sys/kernel/random/boot_id").await;
    assert_eq!(exit.outcome, AttemptOutcome::Code(0), "{exit:?}");
    let wait_for_idle_vms = async || wait_for_async("two pre-booted VMs", || pool.warm_count() >= 2).await;
    wait_for_idle_vms().await;
    let mut spec = fixture.spec("cat /seen; cat /proc/sys/kernel/random/boot_id; exit 5");
    (spec.timeout_ms, spec.output_bytes_max) = (Some(30_000), 30);
    assert_eq!(fixture.dirs_with_prefix("warm-").len(), 2);
    let attempt = with_timeout(pool.start(&spec)).await.unwrap();
    let exit = with_timeout(attempt.ended()).await.unwrap();
    assert_eq!(
        (exit.outcome, exit.out_truncated),
        (AttemptOutcome::Code(5), true),
        "the job's limits apply, not the pre-booted VM's"
    );
    let second = fixture.read_output(&spec.run_dir, OutputStream::Out).await;
    assert_ne!(
        second[..30],
        fixture.read_output(&first.run_dir, OutputStream::Out).await[..30],
        "each job gets a different VM"
    );
    // A clean shutdown leaves no pre-booted VMs.
    wait_for_idle_vms().await;
    stop.cancel();
    with_timeout(pool_task).await.unwrap();
    assert_eq!((pool.warm_count(), fixture.dirs_with_prefix("warm-").len()), (0, 0));
    for spec in [&first, &spec] {
        fixture.remove_and_assert_clean(spec).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_failures_report_the_cause() {
    let Some(fixture) = Fixture::with_vms() else { return };
    let mut spec = fixture.spec("");
    spec.argv = vec!["/no/such/program".into()];
    let (exit, ..) = fixture.run(&spec).await;
    assert!(
        matches!(&exit.outcome, AttemptOutcome::NotStarted(reason) if reason.contains(
            "/no/such/program: No such file")),
        "{exit:?}"
    );
    // An invalid kernel.
    let mut spec = fixture.spec("true");
    spec.boot.as_mut().unwrap().kernel = "/etc/hostname".into();
    let (exit, ..) = fixture.run(&spec).await;
    assert!(matches!(&exit.outcome, AttemptOutcome::HostFault(reason) if reason.contains("QEMU's stderr")), "{exit:?}");
    // Too little memory to boot, then no image.
    let mut spec = fixture.spec("true");
    spec.memory_bytes = 32 * MIB;
    assert!(
        matches!(with_timeout(fixture.adapter().start(&spec)).await, Err(AdapterError::Refused(reason)) if reason.contains("96M"))
    );
    spec.boot = None;
    assert!(
        matches!(with_timeout(fixture.adapter().start(&spec)).await, Err(AdapterError::Refused(reason)) if reason.contains("image="))
    );
    fixture.remove_and_assert_clean(&spec).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_files_are_collected() {
    let Some(fixture) = Fixture::with_vms() else { return };
    let spec = fixture
        .spec("echo apple > sorted; mkdir -p a/b; ln -s ../../sorted a/b/link; head -c 300000 /dev/zero > a/zeros");
    let files = spec.run_dir.join("files");
    let (exit, _, err) = fixture.run(&spec).await;
    assert_eq!((&exit.outcome, exit.files_lost.len()), (&AttemptOutcome::Code(0), 0), "{exit:?} {}", text(&err));
    assert_eq!(std::fs::read_to_string(files.join("sorted")).unwrap(), "apple\n");
    assert_eq!(std::fs::read_link(files.join("a/b/link")).unwrap().to_str(), Some("../../sorted"));
    assert_eq!(std::fs::metadata(files.join("a/zeros")).unwrap().len(), 300_000);
    fixture.remove_and_assert_clean(&spec).await;
}

mod soak {
    use super::*;

    mod slowest {
        use super::*;

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn output_is_truncated_and_network_is_available_on_request() {
            let Some(fixture) = Fixture::with_vms() else { return };
            let mut spec = fixture.spec("yes | head -c 20000000; echo end >&2");
            spec.output_bytes_max = 100_000;
            let (exit, out, err) = fixture.run(&spec).await;
            assert_eq!(
                (&exit.outcome, exit.out_truncated, text(&err)),
                (&AttemptOutcome::Code(0), true, "end\n".to_owned()),
                "{exit:?}"
            );
            assert!(!out.is_empty() && out.len() <= 200_000, "{}", out.len());
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let port = listener.local_addr().unwrap().port();
            let mut spec = fixture.spec(&format!("echo from inside | nc -w 60 10.0.2.2 {port}"));
            spec.network = true;
            let received = tokio::spawn(async move {
                let (mut stream, _from) = listener.accept().await.unwrap();
                let mut line = [0; 12];
                tokio::io::AsyncReadExt::read_exact(&mut stream, &mut line).await.unwrap();
                line
            });
            let (exit, _, err) = fixture.run(&spec).await;
            assert_eq!(exit.outcome, AttemptOutcome::Code(0), "{exit:?} {}", text(&err));
            assert_eq!(&with_timeout(received).await.unwrap(), b"from inside\n");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn failure_to_collect_files_is_reported() {
        let Some(fixture) = Fixture::with_vms() else { return };
        // More error output than a pipe holds.
        let devices =
            fixture.spec("i=0; while [ $i -lt 1500 ]; do mknod device-$i c 1 3; i=$((i+1)); done; echo 1 > a");
        let holes = fixture.spec("truncate -s 100G hole");
        for (spec, reason) in [(devices, "mknod"), (holes, "exceed disk=")] {
            let (exit, _, err) = fixture.run(&spec).await;
            assert_eq!(exit.outcome, AttemptOutcome::Code(0), "{exit:?} {}", text(&err));
            assert!(matches!(&*exit.files_lost, [lost, ..] if lost.contains(reason) && lost.len() < 2_000), "{exit:?}");
        }
    }

    /// The job's stdin pipe fills up and stays full.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn job_with_full_stdin_can_be_adopted_and_cancelled() {
        let Some(fixture) = Fixture::with_vms() else { return };
        let mut spec = fixture.spec("echo on; sleep 1000");
        spec.input = true;
        let attempt = fixture.start(&spec).await;
        fixture.expect_stdout(&spec.run_dir, "on\n").await;
        let fed = tokio::time::timeout(Duration::from_secs(5), attempt.feed(0, &vec![0; 4 << 20])).await;
        assert!(fed.is_err(), "the write should have blocked: {fed:?}");
        let attempt = with_timeout(fixture.restarted_adapter().adopt(&spec.run_dir)).await.unwrap().unwrap();
        with_timeout(attempt.cancel(0)).await.unwrap();
        assert_eq!(with_timeout(attempt.ended()).await.unwrap().outcome, AttemptOutcome::Cancelled);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn damage_is_confined_to_the_vm() {
        let Some(fixture) = Fixture::with_vms() else { return };
        // A fork bomb, started after boot and left for a few seconds. The guest stops responding meanwhile.
        let mut spec = fixture.spec("f() { f | f & }; echo on; read lit; f & while :; do :; done");
        spec.input = true;
        let attempt = fixture.start(&spec).await;
        fixture.expect_stdout(&spec.run_dir, "on\n").await;
        with_timeout(attempt.feed(0, b"\n")).await.unwrap();
        tokio::time::sleep(Duration::from_secs(4)).await;
        with_timeout(attempt.cancel(0)).await.unwrap();
        let exit = with_timeout(attempt.ended()).await.unwrap();
        assert!(exit.outcome == AttemptOutcome::Cancelled || exit.out_of_memory, "{exit:?}");
        fixture.remove_and_assert_clean(&spec).await;
        // Exhaust the guest's memory.
        let (exit, ..) = fixture.run(&fixture.spec("exec tail /dev/zero")).await;
        assert_eq!((&exit.outcome, exit.out_of_memory), (&AttemptOutcome::Signal(9), true), "{exit:?}");
        // Fill the disk, read a host file, and connect to the host.
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let secret = fixture.dir().join("secret");
        std::fs::write(&secret, "x").unwrap();
        let script = format!(
            "head -c 100000000 /dev/zero > a; stat -c %s a; rm a; echo x > b && cat b; cat {} /etc/shadow; \
         for at in 10.0.2.2 127.0.0.1; do nc -w 1 $at {port} </dev/null && echo reached; done; ls /sys/class/net",
            secret.display()
        );
        let (exit, out, err) = fixture.run(&fixture.spec(&script)).await;
        assert_eq!(
            (text(&out), exit.outcome),
            (format!("{}\nx\nlo\n", 16 * MIB), AttemptOutcome::Code(0)),
            "{}",
            text(&err)
        );
        // Resetting the VM ends the job.
        let (exit, ..) = fixture.run(&fixture.spec("echo b > /proc/sysrq-trigger; sleep 100")).await;
        assert!(
            matches!(&exit.outcome, AttemptOutcome::NotStarted(reason) if reason.contains("while the job was running")),
            "{exit:?}"
        );
    }
}
