//! How jobs begin and end, and how that is told.

use super::bed::{Bed, MIB, soon, text};
use blixard::engine::adapters::{AdapterError, How, Which};
use std::time::Duration;

#[tokio::test]
async fn codes_and_signals_are_told_exactly() {
    let Some(bed) = Bed::new() else { return };
    let ends = [
        ("exit 0", How::Code(0)),
        ("exit 7", How::Code(7)),
        ("exit 255", How::Code(255)),
        // What a shell says of a signal is no signal.
        ("exit 137", How::Code(137)),
        ("kill -KILL $$", How::Signal(9)),
        ("kill -TERM $$", How::Signal(15)),
        ("kill -SEGV $$", How::Signal(11)),
        ("kill -40 $$", How::Signal(40)),
    ];
    for (command, how) in ends {
        let order = bed.order(command);
        let (exit, ..) = bed.run(&order).await;
        assert_eq!(exit.how, how, "{command}");
        assert!(exit.started_ms > 1_600_000_000_000 && exit.ended_ms >= exit.started_ms, "{exit:?}");
        assert!(!exit.out_of_memory && !exit.out_cut && !exit.err_cut && exit.files_lost.is_empty(), "{exit:?}");
        bed.nothing_is_left_of(&order).await;
    }
    assert_eq!(bed.groups(), Vec::<String>::new());
}

#[tokio::test]
async fn it_works_here_and_says_so() {
    let Some(bed) = Bed::new() else { return };
    soon(bed.adapter().probe()).await.unwrap();
    assert_eq!(std::fs::read_dir(bed.folder()).unwrap().count(), 0, "nothing is left of it");
    assert_eq!(bed.adapter().name(), "process");
}

#[tokio::test]
async fn a_program_that_can_not_be_started_is_the_job_s_fault() {
    let Some(bed) = Bed::new() else { return };
    for (program, why) in [("no-such-program", "No such file"), ("/etc/passwd", "denied"), ("/usr", "denied")] {
        let mut order = bed.order("");
        order.argv = vec![program.to_owned()];
        let (exit, out, err) = bed.run(&order).await;
        assert!(matches!(&exit.how, How::NotStarted(s) if s.contains(program) && s.contains(why)), "{exit:?}");
        assert!(out.is_empty() && err.is_empty());
        bed.nothing_is_left_of(&order).await;
    }
}

#[tokio::test]
async fn orders_that_can_not_be_carried_out_are_refused() {
    let Some(bed) = Bed::new() else { return };
    let good = bed.order("true");
    let mut bad: Vec<(&str, _)> = Vec::new();
    let mut with = |word, change: &dyn Fn(&mut blixard::engine::adapters::Order)| {
        let mut order = good.clone();
        change(&mut order);
        bad.push((word, order));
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
    for (word, order) in bad {
        match soon(bed.adapter().start(&order)).await {
            Err(AdapterError::Refused(why)) => assert!(why.contains(word), "{why}"),
            other => panic!("{word}: {:?}", other.map(|_| "started")),
        }
    }
    // Nothing was started in the folder.
    assert!(soon(bed.adapter().adopt(&good.run_dir)).await.unwrap().is_none());
    let (exit, ..) = bed.run(&good).await;
    assert_eq!(exit.how, How::Code(0));
    // And now something was.
    match soon(bed.adapter().start(&good)).await {
        Err(AdapterError::Failed(why)) => assert!(why.contains("before"), "{why}"),
        other => panic!("{:?}", other.map(|_| "started")),
    }
    let again = soon(bed.adapter().adopt(&good.run_dir)).await.unwrap().unwrap();
    assert_eq!(soon(again.ended()).await.unwrap(), exit);
}

#[tokio::test]
async fn what_has_been_used_is_told() {
    let Some(bed) = Bed::new() else { return };
    let order = bed.order(
        "i=0; while [ $i -lt 200000 ]; do i=$((i+1)); done; head -c 20000000 /dev/zero | tail -c 20000000 | wc -c",
    );
    let (exit, out, _) = bed.run(&order).await;
    assert_eq!(text(&out), "20000000\n");
    assert!(exit.cpu_ms >= 50 && exit.cpu_ms < 60_000, "{exit:?}");
    let peak = exit.memory_peak_bytes.unwrap();
    assert!((20 * MIB..128 * MIB).contains(&peak), "tail keeps all of it: {exit:?}");
}

#[tokio::test]
async fn a_job_knows_who_it_is() {
    let Some(bed) = Bed::new() else { return };
    let mut order = bed.order("env | sort; id -u; hostname; pwd");
    (order.index, order.run_for_ms) = (Some(3), Some(1_766_284_200_900));
    order.attempt = 7;
    order.env = vec![("COLOUR".into(), "blue green".into()), ("LANG".into(), "C".into())];
    let (_, out, _) = bed.run(&order).await;
    let (out, job, uid) = (text(&out), order.job, blixard::engine::host::job_uid(order.job));
    let expected = format!(
        "BLIXARD_ATTEMPT=7\nBLIXARD_DUE=1766284200\nBLIXARD_INDEX=3\nBLIXARD_JOB={job}\nCOLOUR=blue green\nHOME=/work\nLANG=C\nLOGNAME=job\n\
         PATH=/usr/local/bin:/usr/bin:/bin:/usr/local/sbin:/usr/sbin:/sbin\nPWD=/work\nSHELL=/bin/sh\nTMPDIR=/tmp\nUSER=job\n\
         {uid}\njob-{job}\n/work\n"
    );
    assert_eq!(out, expected);
}

#[tokio::test]
async fn its_time_ends_and_sigterm_comes_first() {
    let Some(bed) = Bed::new() else { return };
    let mut order = bed.order("trap 'echo bye; exit 0' TERM; echo ready; sleep 60 & wait");
    order.grace_ms = 60_000;
    let (exit, out, _) = bed.run_out(&mut order, |exit| exit.out_bytes > "bye\n".len() as u64).await;
    assert_eq!(text(&out), "ready\nbye\n");
    assert!(Some(exit.ended_ms - exit.started_ms) >= order.timeout_ms, "{exit:?}");
    bed.nothing_is_left_of(&order).await;
}

#[tokio::test]
async fn who_ignores_sigterm_is_killed_after_the_grace_time() {
    let Some(bed) = Bed::new() else { return };
    let stubborn = "trap '' TERM; echo ready; (trap '' TERM; sleep 60) & while :; do sleep 1; done";
    let mut order = bed.order(stubborn);
    order.grace_ms = 400;
    let (exit, ..) = bed.run_out(&mut order, |exit| exit.out_bytes > 0).await;
    assert!(exit.ended_ms - exit.started_ms >= order.timeout_ms.unwrap() + 400, "{exit:?}");
    bed.nothing_is_left_of(&order).await;

    let order = bed.order(stubborn);
    let attempt = bed.start(&order).await;
    bed.has_printed(&order.run_dir, "ready\n").await;
    soon(attempt.cancel(60_000)).await.unwrap();
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(!bed.processes(&order).is_empty(), "it has its time");
    // The shorter one counts, and the longer one afterwards does not.
    soon(attempt.cancel(200)).await.unwrap();
    soon(attempt.cancel(60_000)).await.unwrap();
    assert_eq!(soon(attempt.ended()).await.unwrap().how, How::Cancelled);
    assert_eq!(bed.processes(&order), Vec::<u32>::new());
    soon(attempt.cancel(0)).await.expect("what has ended is no error");
    assert_eq!(attempt.pid(), None);
    bed.nothing_is_left_of(&order).await;
}

#[tokio::test]
async fn all_that_a_job_has_started_ends_with_it() {
    let Some(bed) = Bed::new() else { return };
    // Away from its session, its parents and its streams, as a daemon does it.
    let daemons = "for i in 1 2 3; do setsid sh -c 'trap \"\" TERM HUP; sleep 1000 & sleep 1000' </dev/null >/dev/null 2>&1 & done; \
                   setsid setsid sleep 1000 & sleep 0.2; echo started";
    let order = bed.order(daemons);
    let (exit, out, _) = bed.run(&order).await;
    assert_eq!((exit.how, text(&out).as_str()), (How::Code(0), "started\n"));
    assert_eq!(bed.processes(&order), Vec::<u32>::new());
    bed.nothing_is_left_of(&order).await;
}

#[tokio::test]
async fn the_end_may_be_awaited_by_several_and_a_running_job_may_be_removed() {
    let Some(bed) = Bed::new() else { return };
    let order = bed.order("sleep 1000");
    let attempt = bed.start(&order).await;
    let waiting: Vec<_> = (0..5)
        .map(|_| {
            let attempt = attempt.clone();
            tokio::spawn(async move { attempt.ended().await })
        })
        .collect();
    tokio::time::sleep(Duration::from_millis(50)).await;
    soon(attempt.cancel(0)).await.unwrap();
    for one in waiting {
        assert_eq!(soon(one).await.unwrap().unwrap().how, How::Cancelled);
    }
    let order = bed.order("trap '' TERM; sleep 1000");
    bed.start(&order).await;
    bed.nothing_is_left_of(&order).await;
    let mut output = bed.adapter().output(&order.run_dir, Which::Out).await.unwrap();
    assert_eq!(soon(output.read(0, 10)).await.unwrap(), "", "nothing was ever printed there");
}

#[tokio::test]
async fn files_come_out() {
    let Some(bed) = Bed::new() else { return };
    let order =
        bed.order("mkdir -p made/x; echo out > made/x/b; ln -s /etc/shadow made/link; mkfifo p; chmod 4755 made/x/b");
    let (exit, out, err) = bed.run(&order).await;
    assert_eq!((exit.how, text(&out), text(&err)), (How::Code(0), String::new(), String::new()));
    assert_eq!(exit.files_lost, ["p: neither a file nor a folder nor a link"]);
    let files = order.run_dir.join("files");
    assert_eq!(std::fs::read_to_string(files.join("made/x/b")).unwrap(), "out\n");
    let found = std::fs::metadata(files.join("made/x/b")).unwrap();
    use std::os::unix::fs::MetadataExt;
    assert_eq!((found.uid(), found.mode() & 0o7777), (0, 0o755), "root's, without what would make a program root's");
    assert_eq!(std::fs::read_link(files.join("made/link")).unwrap().to_str(), Some("/etc/shadow"));
    assert!(!order.run_dir.join("files.new").exists());
    bed.nothing_is_left_of(&order).await;
}

/// A small disk, of which the half is the host's own.
#[tokio::test]
async fn what_it_leaves_does_not_fill_the_host_s_disk() {
    let Some(bed) = Bed::new() else { return };
    let order = bed.order("head -c 6M /dev/zero > large; echo 1 > small; head -c 3M /dev/zero");
    let flags = rustix::mount::MountFlags::empty();
    rustix::mount::mount("tmpfs", &order.run_dir, "tmpfs", flags, Some(c"size=8M")).unwrap();
    let (exit, out, _) = bed.run(&order).await;
    let files = order.run_dir.join("files");
    let kept = (std::fs::read(files.join("small")).unwrap(), files.join("large").exists());
    let mut order = bed.order("head -c 6M /dev/zero");
    order.output_bytes_max = 7 * MIB;
    rustix::mount::mount("tmpfs", &order.run_dir, "tmpfs", flags, Some(c"size=8M")).unwrap();
    let (second, cut, _) = bed.run(&order).await;
    for folder in bed.run_dirs() {
        // All but the folder itself, which can't be removed under its mount.
        soon(bed.adapter().remove(&folder)).await.unwrap_err();
        rustix::mount::unmount(&folder, rustix::mount::UnmountFlags::DETACH).unwrap();
    }
    assert_eq!((exit.how, out.len() as u64, kept), (How::Code(0), 3 * MIB, (b"1\n".to_vec(), false)));
    assert_eq!(exit.files_lost, ["large: there is no room for it on its host's disk"]);
    assert!(second.out_cut && (3 * MIB..=4 * MIB).contains(&(cut.len() as u64)), "{second:?} {}", cut.len());
    assert!(cut.ends_with(b" bytes more\n"));
}
