//! The hypervisor contract on QEMU, with real guests.

use super::*;

mod fence;
mod firmware;

/// By the agent in the guest: how the line has ended, and what it printed.
async fn run(instance: &dyn Instance, line: &str) -> (End, String) {
    let argv = ["/bin/sh", "-c", line].map(str::to_owned).into();
    let ask = Ask { argv, dir: "/".to_owned(), ..Ask::default() };
    let running = async {
        // A guest that has just gone may be there for a moment yet.
        loop {
            if let Ok(running) = instance.guest().await.unwrap().start(&ask).await {
                return running;
            }
        }
    };
    let running = within("the agent", running).await;
    let mut said = Vec::new();
    loop {
        let more = within("output", running.out(said.len() as u64)).await.unwrap();
        if more.is_empty() {
            break;
        }
        said.extend_from_slice(&more);
    }
    (within("the end", running.wait()).await.unwrap().how, String::from_utf8(said).unwrap())
}

fn qemu() -> Qemu {
    Qemu::new("qemu-system-x86_64").fenced_by(env!("CARGO_BIN_EXE_blixard").into())
}

#[tokio::test]
async fn qemu_lives_pauses_and_powers_down() {
    lives_pauses_and_powers_down(&qemu()).await;
}

#[tokio::test]
async fn qemu_is_killed_and_found_again() {
    is_killed_and_found_again(&qemu()).await;
}

#[tokio::test]
async fn a_guest_answers_prints_and_types() {
    let (bed, qemu) = (Bed::new(), qemu());
    let machine = bed.machine(1);
    let instance = bed.launch(&qemu, &machine).await.unwrap();
    within("ready", instance.guest_ready()).await.unwrap();
    let (how, said) = run(&*instance, "ip -o addr show eth0; exit 3").await;
    assert_eq!(how, End::Code(3), "{said}");
    assert!(said.contains("10.42.0.7/16"), "{said}");
    let (how, said) = run(&*instance, "ping -c 1 -w 30 10.42.0.1").await;
    assert_eq!(how, End::Code(0), "its gateway answers: {said}");

    let mut console = instance.console().await.unwrap();
    console.input.send("\necho typed-$((40 + 2))\n".into()).await.unwrap();
    let mut seen = String::new();
    within("the shell's answer", async {
        while !seen.contains("typed-42") {
            seen.push_str(&String::from_utf8_lossy(&console.output.recv().await.unwrap()));
        }
    })
    .await;
    let log = String::from_utf8_lossy(&qemu.console_log(&machine.run_dir).unwrap()).into_owned();
    assert!(log.contains("Linux version") && log.contains("blixard: ready"), "{log}");

    // Its own power-off is known as such, and its reset is none.
    let record = instance.record();
    console.input.send("reboot -f\n".into()).await.unwrap();
    let mut marks = 1;
    within("a second boot", async {
        while marks < 2 {
            seen.push_str(&String::from_utf8_lossy(&console.output.recv().await.unwrap()));
            marks = 1 + seen.matches("blixard: ready").count();
        }
    })
    .await;
    assert_eq!(instance.running().await, Ok(Running::Running));
    assert_eq!(instance.record(), record);
    // The agent of the new boot is met, too, over the channel on which the old one was cut off.
    let (how, said) = run(&*instance, "cat").await;
    assert_eq!((how, said.as_str()), (End::Code(0), ""));
    console.input.send("poweroff -f\n".into()).await.unwrap();
    assert_eq!(within("off", instance.exited()).await, Exit::PoweredOff);
}

#[tokio::test]
async fn a_power_off_is_known_although_nobody_was_there() {
    let (bed, qemu) = (Bed::new(), qemu());
    let machine = bed.machine(1);
    let instance = bed.launch(&qemu, &machine).await.unwrap();
    within("ready", instance.guest_ready()).await.unwrap();
    let mut console = instance.console().await.unwrap();
    console.input.send("echo typed-$((40 + 2)); sleep 1; poweroff -f\n".into()).await.unwrap();
    let mut seen = String::new();
    while !seen.contains("typed-42") {
        seen.push_str(&String::from_utf8_lossy(&within("it is heard", console.output.recv()).await.unwrap()));
    }
    drop((instance, console));
    // The guest goes off while no daemon is connected; its process stays and tells.
    tokio::time::sleep(Duration::from_secs(3)).await;
    for _ in 0..2 {
        // Whoever has heard of it may die before it is told further: the process waits until it is discarded.
        let instance = qemu.adopt(&machine, Some(&bed.record())).await.unwrap();
        assert_eq!(within("off", instance.exited()).await, Exit::PoweredOff);
    }
    let instance = qemu.adopt(&machine, Some(&bed.record())).await.unwrap();
    within("discarded", instance.discard()).await;
    assert!(matches!(qemu.adopt(&machine, Some(&bed.record())).await, Err(HypervisorError::Gone)));
}

#[tokio::test]
async fn a_crash_is_told_from_an_end() {
    let (bed, qemu) = (Bed::new(), qemu());
    let instance = bed.launch(&qemu, &bed.machine(1)).await.unwrap();
    let pid = rustix::process::Pid::from_raw(instance.record().pid as i32).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
    assert!(
        matches!(within("gone", instance.exited()).await, Exit::Crashed(why) if why.contains("killed from outside"))
    );
}

#[tokio::test]
async fn what_cannot_be_started_says_why_and_leaves_nothing() {
    let bed = Bed::new();
    let refused = async |binary: &str, machine: &Machine| {
        let error = bed.launch(&Qemu::new(binary), machine).await.err().expect("it must be refused");
        assert_eq!(blixard::engine::host::process::working_below(bed.folder.path()).unwrap(), [], "{error}");
        error
    };
    let binary = "qemu-system-x86_64";
    let error = refused("qemu-that-is-not-there", &bed.machine(1)).await;
    assert!(
        matches!(&error, HypervisorError::Permanent(s) if s.contains("apt-get install qemu-system-x86")),
        "{error}"
    );

    let bad = bed.folder.path().join("bad");
    std::fs::write(&bad, "this is no kernel").unwrap();
    let boot = Boot::Kernel(KernelBoot { kernel: bad, ..bed.tiny() });
    let error = refused(binary, &Machine { boot, ..bed.machine(2) }).await;
    assert!(matches!(&error, HypervisorError::Permanent(s) if s.contains("neither an ELF")), "{error}");
    let boot = Boot::Kernel(KernelBoot { initrd: bed.folder.path().join("none"), ..bed.tiny() });
    let error = refused(binary, &Machine { boot, ..bed.machine(3) }).await;
    assert!(matches!(&error, HypervisorError::Permanent(s) if s.contains("incomplete")), "{error}");

    let machine = bed.machine(4);
    std::fs::write(machine.run_dir.join("qmp"), "").unwrap();
    let error = refused(binary, &machine).await;
    assert!(error.to_string().contains("in use"), "{error}");

    let error = refused(binary, &Machine { memory_bytes: 1 << 46, ..bed.machine(5) }).await;
    assert!(error.to_string().contains("memory"), "{error}");

    let nic = Nic { tap: Some("bxnosuchtap".into()), ..bed.machine(6).nic.unwrap() };
    let error = refused(binary, &Machine { nic: Some(nic), ..bed.machine(6) }).await;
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
