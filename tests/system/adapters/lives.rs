//! Jobs and the lives of the daemon: it may be killed at any time, and so may the shim.

use super::bed::{Bed, processes_of, soon, text};
use blixard::engine::adapters::{Adapter, AdapterError, How, Order, Process, Which};
use blixard::engine::host::job_uid;
use blixard::engine::host::process::{parent, start_ticks};
use rustix::process::{Pid, Signal, kill_process};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

const DAEMON: &str = "BLIXARD_TEST_DAEMON";

/// Started as a process of its own (below), this is a daemon that starts a job, feeds it, and is killed. Else it has nothing to do.
#[tokio::test]
async fn a_daemon_to_be_killed() {
    let Some(order) = std::env::var_os(DAEMON) else { return };
    let order: Order = serde_json::from_slice(&std::fs::read(order).unwrap()).unwrap();
    let folder = order.run_dir.parent().unwrap().parent().unwrap();
    let tag = std::fs::read_to_string(folder.join("tag")).unwrap();
    let adapter = Process::detect(Path::new(env!("CARGO_BIN_EXE_blixard")), folder, &tag).unwrap();
    let attempt = adapter.start(&order).await.unwrap();
    std::fs::write(folder.join("started"), "").unwrap();
    // More than the job reads, and more than a pipe holds: it is killed in the middle.
    let _ = attempt.feed(0, &b"line of input\n".repeat(100_000)).await;
    std::future::pending::<()>().await;
}

fn daemon(bed: &Bed, order: &Order) -> Child {
    life(bed, "lives::a_daemon_to_be_killed", order)
}

/// Another process, which does what this test does when it is told to.
fn life(bed: &Bed, test: &str, told: &impl serde::Serialize) -> Child {
    let path = bed.folder().join("told");
    std::fs::write(&path, serde_json::to_vec(told).unwrap()).unwrap();
    std::fs::write(bed.folder().join("tag"), bed.tag()).unwrap();
    Command::new(std::env::current_exe().unwrap())
        .args(["--exact", test, "--nocapture"])
        .env(DAEMON, path)
        .stdout(Stdio::null())
        .spawn()
        .unwrap()
}

/// The shim's pid, from the file that it wrote.
fn shim(order: &Order) -> Pid {
    let text = std::fs::read(order.run_dir.join("shim")).unwrap();
    let shim: serde_json::Value = serde_json::from_slice(&text).unwrap();
    Pid::from_raw(shim["pid"].as_i64().unwrap() as i32).unwrap()
}

/// The process of which all shims of a daemon are copies.
fn nursery(order: &Order) -> u32 {
    parent(shim(order).as_raw_pid().try_into().unwrap()).unwrap().expect("the shim runs")
}

async fn gone(pid: u32) {
    soon(async {
        while start_ticks(pid).unwrap().is_some() {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    })
    .await;
}

async fn there(path: PathBuf) {
    soon(async {
        while !path.exists() {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_job_outlives_its_daemon_and_loses_nothing() {
    let Some(bed) = Bed::new() else { return };
    let mut order =
        bed.order("echo begun; while [ ! -e /tmp/go ]; do sleep 0.02; done; sha256sum; echo to err >&2; exit 5");
    order.input = true;
    let mut first_life = daemon(&bed, &order);
    there(bed.folder().join("started")).await;
    bed.has_printed(&order.run_dir, "begun\n").await;
    soon(async {
        // It has filled the pipe, and waits in the middle of a piece.
        let looks = bed.adapter().adopt(&order.run_dir).await.unwrap().unwrap();
        while looks.taken().await.unwrap() < 65_536 {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    })
    .await;
    let nursery = nursery(&order);
    first_life.kill().unwrap();
    first_life.wait().unwrap();
    gone(nursery).await;

    let second_life = bed.another_life();
    let attempt = soon(second_life.adopt(&order.run_dir)).await.unwrap().expect("it runs");
    let pid = attempt.pid().expect("it runs");
    std::fs::write(format!("/proc/{pid}/root/tmp/go"), "").unwrap();
    // It goes on from what was taken: each byte is read once.
    let all = b"line of input\n".repeat(100_000);
    let taken = soon(attempt.taken()).await.unwrap();
    assert!((65_536..all.len() as u64).contains(&taken), "{taken}");
    soon(attempt.feed(taken, &all[taken as usize..])).await.unwrap();
    soon(attempt.end_input()).await.unwrap();
    let exit = soon(attempt.ended()).await.unwrap();
    assert_eq!(exit.how, How::Code(5), "{exit:?}");
    let sum: String = {
        use sha2::Digest;
        sha2::Sha256::digest(&all).iter().map(|byte| format!("{byte:02x}")).collect()
    };
    assert_eq!(text(&bed.printed(&order.run_dir, Which::Out).await), format!("begun\n{sum}  -\n"));
    assert_eq!(text(&bed.printed(&order.run_dir, Which::Err).await), "to err\n");
    bed.nothing_is_left_of(&order).await;
}

#[tokio::test]
async fn what_ended_meanwhile_and_what_ran_out_of_time_is_told_to_the_next_life() {
    let Some(bed) = Bed::new() else { return };
    let mut order = bed.order("trap '' TERM; echo for ever; while :; do sleep 1; done");
    (order.timeout_ms, order.grace_ms) = (Some(5_000), 100);
    let mut first_life = daemon(&bed, &order);
    there(bed.folder().join("started")).await;
    first_life.kill().unwrap();
    first_life.wait().unwrap();
    // While there is no daemon.
    there(order.run_dir.join("exit")).await;
    assert_eq!(processes_of(job_uid(order.job)), Vec::<u32>::new());
    let next = bed.another_life();
    let (one, other) = tokio::join!(soon(next.adopt(&order.run_dir)), soon(bed.adapter().adopt(&order.run_dir)));
    for attempt in [one, other] {
        let attempt = attempt.unwrap().unwrap();
        assert_eq!(soon(attempt.ended()).await.unwrap().how, How::TimedOut);
        assert_eq!(attempt.pid(), None);
    }
    assert_eq!(text(&bed.printed(&order.run_dir, Which::Out).await), "for ever\n");
    bed.nothing_is_left_of(&order).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_lives_may_have_it_at_once() {
    let Some(bed) = Bed::new() else { return };
    let mut order = bed.order("cat");
    order.input = true;
    bed.start(&order).await;
    let lives = [bed.another_life(), bed.another_life()];
    let mut attempts = Vec::new();
    for life in &lives {
        attempts.push(soon(life.adopt(&order.run_dir)).await.unwrap().unwrap());
    }
    assert!(attempts.iter().all(|attempt| attempt.pid().is_some()));
    // Both feed the same: it is read once, whoever comes first.
    let all = "0123456789".repeat(30_000);
    let fed = attempts.iter().map(|attempt| soon(attempt.feed(0, all.as_bytes())));
    for taken in futures::future::join_all(fed).await {
        assert_eq!(taken.unwrap(), all.len() as u64);
    }
    soon(attempts[0].end_input()).await.unwrap();
    let ends = futures::future::join_all(attempts.iter().map(|attempt| soon(attempt.ended()))).await;
    assert!(ends.iter().all(|end| end == &ends[0]) && ends[0].as_ref().unwrap().how == How::Code(0), "{ends:?}");
    assert_eq!(text(&bed.printed(&order.run_dir, Which::Out).await), all);
    let removed = futures::future::join_all(lives.iter().map(|life| soon(life.remove(&order.run_dir)))).await;
    assert!(removed.iter().any(Result::is_ok), "{removed:?}");
    bed.nothing_is_left_of(&order).await;
}

#[tokio::test]
async fn a_killed_shim_takes_the_job_with_it_and_the_job_is_lost() {
    let Some(bed) = Bed::new() else { return };
    let stubborn =
        "echo ready; for i in 1 2 3; do setsid sh -c 'trap \"\" TERM HUP INT; while :; do sleep 1; done' & done; wait";
    for again in [false, true] {
        let order = bed.order(stubborn);
        let attempt = bed.start(&order).await;
        bed.has_printed(&order.run_dir, "ready\n").await;
        kill_process(shim(&order), Signal::KILL).unwrap();
        // Who awaits it, and who comes later, hear the same.
        let attempt =
            if again { soon(bed.another_life().adopt(&order.run_dir)).await.unwrap().unwrap() } else { attempt };
        let exit = soon(attempt.ended()).await.unwrap();
        assert!(matches!(&exit.how, How::Lost(why) if why.contains("shim was killed")), "{exit:?}");
        assert_eq!(exit.out_bytes, 6);
        assert_eq!(bed.processes(&order), Vec::<u32>::new(), "nothing of it runs when that is said");
        let later = soon(bed.adapter().adopt(&order.run_dir)).await.unwrap().unwrap();
        assert_eq!(soon(later.ended()).await.unwrap(), exit);
        assert_eq!(text(&bed.printed(&order.run_dir, Which::Out).await), "ready\n");
        bed.nothing_is_left_of(&order).await;
    }
}

#[tokio::test]
async fn shims_come_from_one_process_that_may_be_killed() {
    let Some(bed) = Bed::new() else { return };
    let mut orders = ["read -r word; exit 3", "read -r word; exit 4", "exit 5"].map(|line| bed.order(line));
    orders[..2].iter_mut().for_each(|order| order.input = true);
    let [first, second, third] = &orders;
    let (one, other) = (bed.start(first).await, bed.start(second).await);
    assert_eq!(nursery(first), nursery(second));
    let killed = nursery(first);
    kill_process(Pid::from_raw(killed.try_into().unwrap()).unwrap(), Signal::KILL).unwrap();
    gone(killed).await;
    assert_eq!(bed.run(third).await.0.how, How::Code(5), "there is another one");
    for (attempt, code) in [(one, 3), (other, 4)] {
        soon(attempt.end_input()).await.unwrap();
        assert_eq!(soon(attempt.ended()).await.unwrap().how, How::Code(code), "what it had made goes on");
    }
    for order in &orders {
        bed.nothing_is_left_of(order).await;
    }
}

#[tokio::test]
async fn a_shim_that_is_stopped_can_be_removed() {
    let Some(bed) = Bed::new() else { return };
    let order = bed.order("echo ready; sleep 1000");
    bed.start(&order).await;
    bed.has_printed(&order.run_dir, "ready\n").await;
    kill_process(shim(&order), Signal::STOP).unwrap();
    bed.nothing_is_left_of(&order).await;
}

#[tokio::test]
async fn what_was_never_started_is_not_there() {
    let Some(bed) = Bed::new() else { return };
    let order = bed.order("true");
    assert!(soon(bed.adapter().adopt(&order.run_dir)).await.unwrap().is_none());
    assert!(soon(bed.adapter().adopt(&bed.folder().join("nowhere"))).await.unwrap().is_none());
    soon(bed.adapter().remove(&bed.folder().join("nowhere"))).await.unwrap();
    // A daemon that was killed between the plan and the shim.
    let attempt = bed.start(&order).await;
    soon(attempt.ended()).await.unwrap();
    for name in ["exit", "socket", "shim"] {
        std::fs::remove_file(order.run_dir.join(name)).unwrap();
    }
    assert!(soon(bed.adapter().adopt(&order.run_dir)).await.unwrap().is_none());
    bed.nothing_is_left_of(&order).await;
}

#[tokio::test]
async fn a_job_of_an_earlier_life_of_the_host_is_lost() {
    let Some(bed) = Bed::new() else { return };
    let order = bed.order("echo 1");
    let attempt = bed.start(&order).await;
    soon(attempt.ended()).await.unwrap();
    // As a host leaves it that fell while the job ran.
    std::fs::remove_file(order.run_dir.join("exit")).unwrap();
    let plan = std::fs::read_to_string(order.run_dir.join("plan")).unwrap();
    let boot = blixard::engine::host::process::boot_id().unwrap();
    std::fs::write(order.run_dir.join("plan"), plan.replace(&boot, "another")).unwrap();
    let found = soon(bed.adapter().adopt(&order.run_dir)).await.unwrap().unwrap();
    let exit = soon(found.ended()).await.unwrap();
    assert!(matches!(&exit.how, How::Lost(why) if why.contains("host")), "{exit:?}");
    bed.nothing_is_left_of(&order).await;
}

#[tokio::test]
async fn a_start_that_fails_says_why_and_leaves_nothing() {
    let Some(bed) = Bed::new() else { return };
    let order = bed.order("true");
    // Its shim can't write down who it is.
    std::fs::write(order.run_dir.join("shim"), "").unwrap();
    match soon(bed.adapter().start(&order)).await {
        Err(AdapterError::Failed(why)) => assert!(why.contains("can't be contained: shim"), "{why}"),
        other => panic!("{:?}", other.map(|_| "started")),
    }
    let found = soon(bed.adapter().adopt(&order.run_dir)).await.unwrap().unwrap();
    let exit = soon(found.ended()).await.unwrap();
    assert!(matches!(&exit.how, How::HostFault(why) if why.contains("shim")), "{exit:?}");
    bed.nothing_is_left_of(&order).await;
    let nowhere = Process::detect(Path::new("/nonexistent/blixard"), bed.folder(), bed.tag()).unwrap();
    let order = bed.order("true");
    match soon(nowhere.start(&order)).await {
        Err(AdapterError::Failed(why)) => assert!(why.contains("/nonexistent/blixard"), "{why}"),
        other => panic!("{:?}", other.map(|_| "started")),
    }
    assert!(matches!(soon(nowhere.probe()).await, Err(AdapterError::Unavailable(why)) if why.contains("/nonexistent")));
    bed.nothing_is_left_of(&order).await;
}

mod slow {
    use super::*;
    use futures::StreamExt;
    use std::time::Duration;

    const JOBS: usize = 150;
    const AT_ONCE: usize = 12;

    /// What a life of the daemon does: takes back what was started, starts what was not, and awaits them all.
    async fn all(adapter: &dyn Adapter, orders: &[Order]) -> Vec<How> {
        let one = |order: Order| async move {
            let attempt = match adapter.adopt(&order.run_dir).await.unwrap() {
                Some(attempt) => attempt,
                None => {
                    // What a former life had begun to make.
                    adapter.remove(&order.run_dir).await.unwrap();
                    std::fs::create_dir_all(&order.run_dir).unwrap();
                    adapter.start(&order).await.unwrap()
                }
            };
            attempt.ended().await.unwrap().how
        };
        futures::stream::iter(orders.to_vec()).map(one).buffered(AT_ONCE).collect().await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_daemon_to_be_killed_again_and_again() {
        let Some(told) = std::env::var_os(DAEMON) else { return };
        let orders: Vec<Order> = serde_json::from_slice(&std::fs::read(&told).unwrap()).unwrap();
        let folder = Path::new(&told).parent().unwrap();
        let tag = std::fs::read_to_string(folder.join("tag")).unwrap();
        let adapter = Process::detect(Path::new(env!("CARGO_BIN_EXE_blixard")), folder, &tag).unwrap();
        all(&adapter, &orders).await;
    }

    /// Each job's code and each byte are right, however often the daemon is killed.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn many_jobs_and_a_daemon_that_is_killed_again_and_again() {
        let Some(bed) = Bed::new() else { return };
        let orders: Vec<Order> = (0..JOBS)
            .map(|n| {
                bed.order(&format!("sleep 0.$(({n} % 4)); seq {n} $(({n} + 2000)); echo {n} >&2; exit $(({n} % 200))"))
            })
            .collect();
        for life_ms in [30, 60, 90, 150, 250, 400, 700, 1_100] {
            let mut daemon = life(&bed, "lives::slow::a_daemon_to_be_killed_again_and_again", &orders);
            tokio::time::sleep(Duration::from_millis(life_ms)).await;
            daemon.kill().unwrap();
            daemon.wait().unwrap();
        }
        let adapter = bed.another_life();
        let ends = tokio::time::timeout(Duration::from_secs(100), all(&*adapter, &orders)).await.unwrap();
        for (n, (order, how)) in orders.iter().zip(ends).enumerate() {
            assert_eq!(how, How::Code((n % 200) as u8), "{n}");
            let lines: String = (n..=n + 2000).map(|line| format!("{line}\n")).collect();
            assert!(text(&bed.printed(&order.run_dir, Which::Out).await) == lines, "{n}");
            assert_eq!(text(&bed.printed(&order.run_dir, Which::Err).await), format!("{n}\n"));
            bed.nothing_is_left_of(order).await;
        }
        assert_eq!(bed.groups(), Vec::<String>::new());
    }
}
