//! The hypervisor contract on QEMU, with real guests.

use super::*;
use std::time::Duration;

mod fence;
mod firmware;
mod freeze;
mod migration;

/// Runs a shell command through the guest agent. Returns its exit status and stdout.
async fn run(instance: &dyn Instance, line: &str) -> (GuestExitReason, String) {
    let argv = ["/bin/sh", "-c", line].map(str::to_owned).into();
    let request = GuestCommandSpec { argv, dir: "/".to_owned(), ..GuestCommandSpec::default() };
    let running = async {
        // After a reboot, the old connection may linger for a moment.
        loop {
            if let Ok(running) = instance.guest().await.unwrap().start(&request).await {
                return running;
            }
        }
    };
    let running = with_timeout("the agent", running).await;
    let mut output = Vec::new();
    loop {
        let chunk = with_timeout("output", running.read_stdout(output.len() as u64)).await.unwrap();
        if chunk.is_empty() {
            break;
        }
        output.extend_from_slice(&chunk);
    }
    (with_timeout("the exit", running.wait()).await.unwrap().reason, String::from_utf8(output).unwrap())
}

/// Runs a script that must succeed.
async fn sh(instance: &dyn Instance, script: &str) {
    let (status, output) = run(instance, &format!("exec 2>&1; {script}")).await;
    assert_eq!(status, GuestExitReason::Code(0), "{script}: {output}");
}

fn qemu() -> Qemu {
    Qemu::new("qemu-system-x86_64").with_fence_binary(env!("CARGO_BIN_EXE_blixard").into())
}

#[tokio::test]
async fn qemu_runs_pauses_and_powers_down() {
    check_lifecycle(&qemu()).await;
}

#[tokio::test]
async fn qemu_is_adopted_and_killed() {
    check_adopt_and_kill(&qemu()).await;
}

#[tokio::test]
async fn agent_and_console_work_across_a_reboot() {
    let (fixture, qemu) = (Fixture::new(), qemu());
    let machine = fixture.machine(1);
    let instance = fixture.launch(&qemu, &machine).await.unwrap();
    with_timeout("ready", instance.guest_ready()).await.unwrap();
    let (status, output) = run(&*instance, "ip -o addr show eth0; exit 3").await;
    assert_eq!(status, GuestExitReason::Code(3), "{output}");
    assert!(output.contains("10.42.0.7/16"), "{output}");
    let (status, output) = run(&*instance, "ping -c 1 -w 30 10.42.0.1").await;
    assert_eq!(status, GuestExitReason::Code(0), "the gateway responds: {output}");

    let mut console = instance.console().await.unwrap();
    console.input.send("\necho typed-$((40 + 2))\n".into()).await.unwrap();
    let mut seen = String::new();
    with_timeout("the shell's output", async {
        while !seen.contains("typed-42") {
            seen.push_str(&String::from_utf8_lossy(&console.output.recv().await.unwrap()));
        }
    })
    .await;
    let log = String::from_utf8_lossy(qemu.console_log(&machine.run_dir).unwrap().text()).into_owned();
    assert!(log.contains("Linux version") && log.contains("blixard: ready"), "{log}");

    // A guest reset is not an exit, but a guest power-off is.
    let record = instance.record();
    console.input.send("reboot -f\n".into()).await.unwrap();
    let mut boots = 1;
    with_timeout("a second boot", async {
        while boots < 2 {
            seen.push_str(&String::from_utf8_lossy(&console.output.recv().await.unwrap()));
            boots = 1 + seen.matches("blixard: ready").count();
        }
    })
    .await;
    assert!(!log.contains('\x1b') && !seen.contains('\x1b'), "control sequences in {log:?} or {seen:?}");
    assert_eq!(instance.vcpu_state().await, Ok(VcpuState::Running));
    assert_eq!(instance.record(), record);
    // The new boot's agent is reached over the channel on which the old one was interrupted.
    let (status, output) = run(&*instance, "cat").await;
    assert_eq!((status, output.as_str()), (GuestExitReason::Code(0), ""));
    console.input.send("poweroff -f\n".into()).await.unwrap();
    assert_eq!(with_timeout("off", instance.exited()).await, VmExit::PoweredOff);
}

#[tokio::test]
async fn power_off_without_a_daemon_is_reported_on_adoption() {
    let (fixture, qemu) = (Fixture::new(), qemu());
    let machine = fixture.machine(1);
    let instance = fixture.launch(&qemu, &machine).await.unwrap();
    with_timeout("ready", instance.guest_ready()).await.unwrap();
    let mut console = instance.console().await.unwrap();
    console.input.send("echo typed-$((40 + 2)); sleep 1; poweroff -f\n".into()).await.unwrap();
    let mut seen = String::new();
    while !seen.contains("typed-42") {
        seen.push_str(&String::from_utf8_lossy(&with_timeout("console output", console.output.recv()).await.unwrap()));
    }
    drop((instance, console));
    // The guest powers off while no daemon is connected. QEMU stays, so that it can report this.
    tokio::time::sleep(Duration::from_secs(3)).await;
    for _ in 0..2 {
        // A daemon may crash before recording the exit, so QEMU waits until it is discarded.
        let instance = qemu.adopt(&machine, Some(&fixture.record())).await.unwrap();
        assert_eq!(with_timeout("off", instance.exited()).await, VmExit::PoweredOff);
    }
    let instance = qemu.adopt(&machine, Some(&fixture.record())).await.unwrap();
    with_timeout("discarded", instance.discard()).await;
    assert!(matches!(qemu.adopt(&machine, Some(&fixture.record())).await, Err(HypervisorError::Gone)));
}

#[tokio::test]
async fn external_kill_is_reported_as_a_crash() {
    let (fixture, qemu) = (Fixture::new(), qemu());
    let instance = fixture.launch(&qemu, &fixture.machine(1)).await.unwrap();
    let pid = rustix::process::Pid::from_raw(instance.record().pid as i32).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
    assert!(matches!(with_timeout("gone", instance.exited()).await, VmExit::Crashed(reason) if reason.contains(
            "killed externally")));
}

#[tokio::test]
async fn failed_launch_reports_the_cause_and_leaves_nothing() {
    let fixture = Fixture::new();
    let refused = async |binary: &str, machine: &LaunchSpec| {
        let error = fixture.launch(&Qemu::new(binary), machine).await.err().expect("the launch must fail");
        assert_eq!(
            blixard::engine::host::process::processes_with_cwd_below(fixture.dir.path()).unwrap(),
            [],
            "{error}"
        );
        error
    };
    let binary = "qemu-system-x86_64";
    let error = refused("qemu-that-is-not-there", &fixture.machine(1)).await;
    assert!(
        matches!(&error, HypervisorError::Permanent(s) if s.contains("apt-get install qemu-system-x86")),
        "{error}"
    );

    let bad = fixture.dir.path().join("bad");
    std::fs::write(&bad, "this is no kernel").unwrap();
    let boot = Boot::Kernel(KernelBoot { kernel: bad, ..fixture.tiny() });
    let error = refused(binary, &LaunchSpec { boot, ..fixture.machine(2) }).await;
    assert!(matches!(&error, HypervisorError::Permanent(s) if s.contains("neither an ELF")), "{error}");
    let boot = Boot::Kernel(KernelBoot { initrd: fixture.dir.path().join("none"), ..fixture.tiny() });
    let error = refused(binary, &LaunchSpec { boot, ..fixture.machine(3) }).await;
    assert!(matches!(&error, HypervisorError::Permanent(s) if s.contains("incomplete")), "{error}");

    let machine = fixture.machine(4);
    std::fs::write(machine.run_dir.join("qmp"), "").unwrap();
    let error = refused(binary, &machine).await;
    assert!(error.to_string().contains("in use"), "{error}");

    let error = refused(binary, &LaunchSpec { memory_bytes: 1 << 46, ..fixture.machine(5) }).await;
    assert!(error.to_string().contains("memory"), "{error}");

    let nic = Nic { tap: Some("bxnosuchtap".into()), ..parts(&fixture.machine(6)).nic.unwrap() };
    let devices = FirstLayout { nic: Some(nic), ..FirstLayout::default() }.into();
    let error = refused(binary, &LaunchSpec { devices, ..fixture.machine(6) }).await;
    assert!(error.to_string().contains("tap"), "{error}");
}

#[tokio::test]
async fn a_probe_finds_an_accelerator_that_works() {
    let found = qemu().probe(None).await;
    assert!(found.version.starts_with("QEMU "), "{found:?}");
    assert!(["kvm", "tcg"].contains(&found.accelerator.as_str()), "{found:?}");
    assert_eq!(found.accelerator == "tcg", found.warnings.iter().any(|w| w.contains("TCG")), "{found:?}");
    let missing = Qemu::new("qemu-that-is-not-there").probe(None).await;
    assert!(missing.warnings[0].contains("apt-get install qemu-system-x86"), "{missing:?}");
}
