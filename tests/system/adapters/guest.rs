//! Jobs that have a machine of their own: real guests. What holds for processes holds for them, and what they do to their machine is nobody
//! else's business.

use super::bed::{Bed, MIB, soon, text};
use blixard::engine::adapters::{Adapter, AdapterError, How, Which};
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_runs_as_any_other_job_does() {
    let Some(bed) = Bed::of_machines() else { return };
    let mut order = bed.order("dd if=/dev/zero of=/dev/null bs=20M count=2 2>/dev/null; echo out $A $BLIXARD_JOB; echo err >&2; pwd; uname -r >&2; exit 7");
    order.env = vec![("A".into(), "it's \n two lines".into())];
    let (exit, out, err) = bed.run(&order).await;
    let host = rustix::system::uname().release().to_string_lossy().into_owned();
    assert_eq!(exit.how, How::Code(7), "{exit:?} {}", text(&err));
    assert_eq!(text(&out), format!("out it's two lines {}\n/work\n", order.job));
    assert!(text(&err).starts_with("err\n") && !text(&err).contains(&host), "a kernel of its own: {}", text(&err));
    // What dd has used, and not QEMU.
    assert!(exit.cpu_ms > 0 && (19 * MIB..24 * MIB).contains(&exit.memory_peak_bytes.unwrap()), "{exit:?}");
    bed.nothing_is_left_of(&order).await;
}

/// Whoever looks after it may change while it boots, reads and prints.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_reads_and_prints_every_byte_over_lives_of_the_daemon() {
    let Some(bed) = Bed::of_machines() else { return };
    let mut order = bed.order("cat; echo end >&2");
    order.input = true;
    drop(bed.start(&order).await);
    let all: Vec<u8> = (0..700_000_u32).flat_map(u32::to_le_bytes).collect();
    let half = all.len() / 2 + 3;
    let attempt = soon(bed.another_life().adopt(&order.run_dir)).await.unwrap().unwrap();
    assert_eq!(soon(attempt.feed(0, &all[..half])).await.unwrap(), half as u64);
    let attempt = soon(bed.another_life().adopt(&order.run_dir)).await.unwrap().unwrap();
    assert_eq!(soon(attempt.taken()).await.unwrap(), half as u64);
    // What it has already is passed over; a gap is refused.
    assert_eq!(soon(attempt.feed(10, &all[10..])).await.unwrap(), all.len() as u64);
    let gap = soon(attempt.feed(all.len() as u64 + 1, b"x")).await;
    assert_eq!(gap, Err(AdapterError::InputGap(all.len() as u64)));
    soon(attempt.end_input()).await.unwrap();
    assert_eq!(soon(attempt.ended()).await.unwrap().how, How::Code(0));
    assert!(bed.printed(&order.run_dir, Which::Out).await == all);
    assert_eq!(text(&bed.printed(&order.run_dir, Which::Err).await), "end\n");
    bed.nothing_is_left_of(&order).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_is_asked_to_end_and_then_its_machine_is() {
    let Some(bed) = Bed::of_machines() else { return };
    let mut order = bed.order("trap 'echo bye; exit 0' TERM; echo on; while :; do sleep 0.1; done");
    (order.grace_ms, order.timeout_ms) = (60_000, None);
    let attempt = bed.start(&order).await;
    bed.has_printed(&order.run_dir, "on\n").await;
    soon(attempt.cancel(60_000)).await.unwrap();
    assert_eq!(soon(attempt.ended()).await.unwrap().how, How::Cancelled);
    assert_eq!(text(&bed.printed(&order.run_dir, Which::Out).await), "on\nbye\n");

    let mut order = bed.order("trap '' TERM; echo on; while :; do sleep 0.1; done");
    order.timeout_ms = None;
    let attempt = bed.start(&order).await;
    bed.has_printed(&order.run_dir, "on\n").await;
    soon(attempt.cancel(300)).await.unwrap();
    assert_eq!(soon(attempt.ended()).await.unwrap().how, How::Cancelled);
    bed.nothing_is_left_of(&order).await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn what_it_does_is_done_to_its_machine() {
        let Some(bed) = Bed::of_machines() else { return };
        // A fork bomb. It is lit when the machine is up, and has some seconds: a guest in which it rages tells of nothing any more.
        let mut order = bed.order("f() { f | f & }; echo on; read lit; f & while :; do :; done");
        order.input = true;
        let attempt = bed.start(&order).await;
        bed.has_printed(&order.run_dir, "on\n").await;
        soon(attempt.feed(0, b"\n")).await.unwrap();
        tokio::time::sleep(Duration::from_secs(4)).await;
        soon(attempt.cancel(0)).await.unwrap();
        let exit = soon(attempt.ended()).await.unwrap();
        assert!(exit.how == How::Cancelled || exit.out_of_memory, "{exit:?}");
        bed.nothing_is_left_of(&order).await;
        // All of its memory.
        let (exit, ..) = bed.run(&bed.order("exec tail /dev/zero")).await;
        assert_eq!((&exit.how, exit.out_of_memory), (&How::Signal(9), true), "{exit:?}");
        // Its disk; a file of the host's; the host's network.
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let secret = bed.folder().join("secret");
        std::fs::write(&secret, "x").unwrap();
        let script = format!(
            "head -c 100000000 /dev/zero > a; stat -c %s a; rm a; echo x > b && cat b; cat {} /etc/shadow; \
         for at in 10.0.2.2 127.0.0.1; do nc -w 1 $at {port} </dev/null && echo reached; done; ls /sys/class/net",
            secret.display()
        );
        let (exit, out, err) = bed.run(&bed.order(&script)).await;
        assert_eq!((text(&out), exit.how), (format!("{}\nx\nlo\n", 16 * MIB), How::Code(0)), "{}", text(&err));
        // Whoever ends the whole machine has ended the job.
        let (exit, ..) = bed.run(&bed.order("echo b > /proc/sysrq-trigger; sleep 100")).await;
        assert!(matches!(&exit.how, How::NotStarted(why) if why.contains("while the job ran")), "{exit:?}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn its_output_is_cut_and_it_reaches_the_network_if_it_has_asked_for_it() {
        let Some(bed) = Bed::of_machines() else { return };
        let mut order = bed.order("yes | head -c 20000000; echo end >&2");
        order.output_bytes_max = 100_000;
        let (exit, out, err) = bed.run(&order).await;
        assert_eq!((&exit.how, exit.out_cut, text(&err)), (&How::Code(0), true, "end\n".to_owned()), "{exit:?}");
        assert!(!out.is_empty() && out.len() <= 200_000, "{}", out.len());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut order = bed.order(&format!("echo from inside | nc -w 60 10.0.2.2 {port}"));
        order.network = true;
        let heard = tokio::spawn(async move {
            let (mut stream, _from) = listener.accept().await.unwrap();
            let mut line = [0; 12];
            tokio::io::AsyncReadExt::read_exact(&mut stream, &mut line).await.unwrap();
            line
        });
        let (exit, _, err) = bed.run(&order).await;
        assert_eq!(exit.how, How::Code(0), "{exit:?} {}", text(&err));
        assert_eq!(&soon(heard).await.unwrap(), b"from inside\n");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_folder_that_can_not_come_out_ends_and_is_told() {
        let Some(bed) = Bed::of_machines() else { return };
        // More complaints than a pipe holds.
        let devices = bed.order("i=0; while [ $i -lt 1500 ]; do mknod device-$i c 1 3; i=$((i+1)); done; echo 1 > a");
        let holes = bed.order("truncate -s 100G hole");
        for (order, why) in [(devices, "mknod"), (holes, "larger than disk=")] {
            let (exit, _, err) = bed.run(&order).await;
            assert_eq!(exit.how, How::Code(0), "{exit:?} {}", text(&err));
            assert!(matches!(&*exit.files_lost, [lost, ..] if lost.contains(why) && lost.len() < 2_000), "{exit:?}");
        }
    }
}

/// A machine that waits is used once, and those that are not used go with the daemon.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machines_wait_for_jobs_and_are_used_once() {
    let Some(bed) = Bed::of_machines() else { return };
    let pool = Arc::new(bed.pool());
    let stop = CancellationToken::new();
    let tending = tokio::spawn({
        let (pool, stop) = (pool.clone(), stop.clone());
        async move { pool.tend(stop).await }
    });
    let run = async |command: &str| {
        let order = bed.order(command);
        let attempt = soon(pool.start(&order)).await.unwrap();
        (order, soon(attempt.ended()).await.unwrap())
    };
    let (first, exit) = run("echo 1 > /seen; cat /proc/sys/kernel/random/boot_id").await;
    assert_eq!(exit.how, How::Code(0), "{exit:?}");
    let waits = async |count: usize| {
        soon(async {
            while pool.waiting() < count {
                tokio::time::sleep(Duration::from_millis(20)).await
            }
        })
        .await
    };
    waits(2).await;
    let (mut second, mut order) = (Vec::new(), bed.order("cat /seen; cat /proc/sys/kernel/random/boot_id; exit 5"));
    (order.timeout_ms, order.output_bytes_max) = (Some(30_000), 30);
    assert_eq!(bed.folders_called("warm-").len(), 2);
    let attempt = soon(pool.start(&order)).await.unwrap();
    let exit = soon(attempt.ended()).await.unwrap();
    assert_eq!((exit.how, exit.out_cut), (How::Code(5), true), "its own limits hold, and not those of who waited");
    second.extend(bed.printed(&order.run_dir, Which::Out).await);
    assert_ne!(second[..30], bed.printed(&first.run_dir, Which::Out).await[..30], "another machine");
    // A daemon that ends in order leaves none.
    waits(2).await;
    stop.cancel();
    soon(tending).await.unwrap();
    assert_eq!((pool.waiting(), bed.folders_called("warm-").len()), (0, 0));
    for order in [&first, &order] {
        bed.nothing_is_left_of(order).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_can_not_begin_says_why() {
    let Some(bed) = Bed::of_machines() else { return };
    let mut order = bed.order("");
    order.argv = vec!["/no/such/program".into()];
    let (exit, ..) = bed.run(&order).await;
    assert!(matches!(&exit.how, How::NotStarted(why) if why.contains("/no/such/program: No such file")), "{exit:?}");
    // A kernel that is none.
    let mut order = bed.order("true");
    order.boot.as_mut().unwrap().kernel = "/etc/hostname".into();
    let (exit, ..) = bed.run(&order).await;
    assert!(matches!(&exit.how, How::HostFault(why) if why.contains("QEMU says")), "{exit:?}");
    // Nothing to boot, and too little to boot in.
    let mut order = bed.order("true");
    order.memory_bytes = 32 * MIB;
    assert!(matches!(soon(bed.adapter().start(&order)).await, Err(AdapterError::Refused(why)) if why.contains("96M")));
    order.boot = None;
    assert!(
        matches!(soon(bed.adapter().start(&order)).await, Err(AdapterError::Refused(why)) if why.contains("image="))
    );
    bed.nothing_is_left_of(&order).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn its_folder_comes_out() {
    let Some(bed) = Bed::of_machines() else { return };
    let order =
        bed.order("echo apple > sorted; mkdir -p a/b; ln -s ../../sorted a/b/link; head -c 300000 /dev/zero > a/zeros");
    let files = order.run_dir.join("files");
    let (exit, _, err) = bed.run(&order).await;
    assert_eq!((&exit.how, exit.files_lost.len()), (&How::Code(0), 0), "{exit:?} {}", text(&err));
    assert_eq!(std::fs::read_to_string(files.join("sorted")).unwrap(), "apple\n");
    assert_eq!(std::fs::read_link(files.join("a/b/link")).unwrap().to_str(), Some("../../sorted"));
    assert_eq!(std::fs::metadata(files.join("a/zeros")).unwrap().len(), 300_000);
    bed.nothing_is_left_of(&order).await;
}

/// Its pipe is full, and stays so.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_that_reads_nothing_is_taken_back_and_ended() {
    let Some(bed) = Bed::of_machines() else { return };
    let mut order = bed.order("echo on; sleep 1000");
    order.input = true;
    let attempt = bed.start(&order).await;
    bed.has_printed(&order.run_dir, "on\n").await;
    let fed = tokio::time::timeout(Duration::from_secs(5), attempt.feed(0, &vec![0; 4 << 20])).await;
    assert!(fed.is_err(), "it has room for all: {fed:?}");
    let attempt = soon(bed.another_life().adopt(&order.run_dir)).await.unwrap().unwrap();
    soon(attempt.cancel(0)).await.unwrap();
    assert_eq!(soon(attempt.ended()).await.unwrap().how, How::Cancelled);
}
