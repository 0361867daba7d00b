//! Jobs with machines of their own, on a real daemon: real guests.

use super::{end_of, leaves_nothing, new_job, nothing_is_left, number, out, text, until};
use crate::node::support::{Node, Random};
use rustix::process::{Signal, kill_process};
use std::path::PathBuf;
use std::time::Duration;

/// The folders of machines that wait for jobs.
fn warm_folders(node: &Node) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(node.data().join("jobs")).unwrap().flatten();
    entries.filter(|entry| entry.file_name().to_str().unwrap().starts_with("warm-")).map(|entry| entry.path()).collect()
}

fn warm(node: &Node) -> usize {
    warm_folders(node).len()
}

#[test]
fn a_job_has_a_machine_of_its_own() {
    let node = Node::qemu();
    let refused = |line: &str| node.write("jobs/new", line).unwrap_err().raw_os_error().unwrap();
    assert_eq!(refused("cmd=true image=tony\n"), 2);
    assert!(node.read("err").contains("image 'tony' was not found: did you mean 'tiny'?"), "{}", node.read("err"));
    assert_eq!(refused("cmd=true isolation=vm\n"), 22);
    assert!(node.read("err").contains("image= is missing"), "{}", node.read("err"));

    let id = new_job(&node, "cmd='uname -r; sort; cat /etc/hostname; exit 4' image=tiny memory=128M in=open");
    node.write(&format!("jobs/{id}/in"), "pear\napple\n").unwrap();
    assert_eq!(end_of(&node, id), "failed");
    let host = rustix::system::uname().release().to_string_lossy().into_owned();
    let said = out(&node, id);
    assert!(said.ends_with("\napple\npear\n") && !said.starts_with(&host), "{said}");
    let status = text(&node, &format!("jobs/{id}/status"));
    assert!(status.contains("\nisolation vm\n") && status.contains("\nimage tiny\n"), "{status}");
    assert!(text(&node, &format!("jobs/{id}/result")).contains("\nexit code 4\n"));

    let files = "d=$(mktemp -d); echo there > $d/file; blixard run 'cat file; pwd' --files $d image=tiny memory=128M -f; rm -r $d";
    assert_eq!(String::from_utf8_lossy(&node.shell("sh", files).stdout), "there\n/work\n");
    leaves_nothing(&node);
}

#[test]
fn several_jobs_run_in_a_vm_that_is_there() {
    let mut node = Node::qemu();
    let vm = node.new_vm("name=web image=tiny memory=192M").unwrap();
    let waits = new_job(&node, "cmd='cat /seen; echo out; echo err >&2; cat' vm=web in=open");
    assert!(text(&node, &format!("jobs/{waits}/why")).contains(&format!("has no vm {vm} whose guest answers")));
    node.write(&format!("vms/{vm}/ctl"), "start\n").unwrap();
    until(&node, "the guest", || node.value("vms/web/status", "guest").as_deref() == Some("ready"));
    // Two at a time, each with a folder of its own, and what one leaves in the machine the other sees.
    let other = new_job(
        &node,
        &format!("cmd='echo 7 > /seen; pwd; ls -A; touch left; setsid sleep 1000 & exec sleep 1000' vm={vm} in=none"),
    );
    until(&node, "the folder of the other", || out_now(&node, other).starts_with("/work/"));
    let third = new_job(&node, "cmd='cat /seen' vm=web in=none");
    assert_eq!((end_of(&node, third), out(&node, third)), ("succeeded".to_owned(), "7\n".to_owned()));
    let result = text(&node, &format!("jobs/{third}/result"));
    assert!(result.contains("\ncpu ") && result.contains("\nmemory-peak "), "{result}");
    // It goes on without the daemon, and ends by its input.
    node.kill();
    node.start();
    node.write(&format!("jobs/{waits}/in"), "read\n").unwrap();
    assert_eq!(end_of(&node, waits), "succeeded");
    assert!(out(&node, waits).ends_with("out\nread\n"), "{}", out(&node, waits));
    assert_eq!(text(&node, &format!("jobs/{waits}/err")).lines().last(), Some("err"));
    // One that is told to end ends, and nothing of it is left in there; one whose VM goes is lost.
    node.write(&format!("jobs/{other}/ctl"), "cancel\n").unwrap();
    assert_eq!(end_of(&node, other), "cancelled");
    let looks = new_job(&node, "cmd='ls /work; ps | grep \"[s]leep 1000\"; true' vm=web in=none");
    assert_eq!(end_of(&node, looks), "succeeded");
    assert_eq!(out(&node, looks), format!("{looks}-1\n"), "there is nothing but its own folder");
    // An agent that is killed has a successor.
    node.type_at_console(vm, "killall -KILL blixard-guest; echo killed-$((40 + 2))", "killed-42");
    let lost = new_job(&node, "cmd='echo on; exec sleep 1000' vm=web in=none retries=0 on-lost=fail");
    until(&node, "that it runs", || out_now(&node, lost) == "on\n");
    node.write(&format!("vms/{vm}/ctl"), "kill\n").unwrap();
    assert_eq!(end_of(&node, lost), "failed");
    assert!(text(&node, &format!("jobs/{lost}/status")).contains("its VM has gone"));
    node.wait(vm);
    node.delete(vm);
    // The network that VMs share stays; of the jobs nothing does.
    for id in [waits, other, third, looks, lost] {
        std::fs::remove_dir(node.mount().join(format!("jobs/{id}"))).unwrap();
    }
    until(&node, "that nothing of a job is left", || {
        std::fs::read_dir(node.data().join("jobs")).unwrap().next().is_none() && node.job_processes().is_empty()
    });
}

/// What it has printed so far.
fn out_now(node: &Node, id: u64) -> String {
    String::from_utf8(node.shell("sh", &format!("blixard logs {id}")).stdout).unwrap()
}

/// So many jobs in machines, and SIGKILLs of the daemon: each byte and each code is right, and nothing is left.
fn many(jobs: u64, pause_ms: u64) {
    let mut node = Node::qemu();
    let mut random = Random(u64::from(std::process::id()));
    let codes: Vec<u64> = (0..jobs).map(|_| random.below(4) * random.below(80)).collect();
    let lines = codes.iter().enumerate().map(|(n, code)| {
        let isolation = if n % 2 == 0 { "vm" } else { "pool" };
        format!(
            "cmd='seq {n} {}; echo {n} >&2; exit {code}' image=tiny isolation={isolation} memory=128M disk=1M\n",
            n + 3000
        )
    });
    node.write("jobs/new", &lines.collect::<String>()).unwrap();
    let ended = |node: &Node| {
        let list = node.read("jobs/list");
        let states = list.lines().skip(1).map(|line| line.split_whitespace().nth(1).unwrap().to_owned());
        states.filter(|state| matches!(&**state, "succeeded" | "failed" | "dead")).count() as u64
    };
    let mut kills = 0;
    while ended(&node) < jobs {
        // The moment of the kill is what is random here; nothing is waited for.
        std::thread::sleep(Duration::from_millis(pause_ms / 2 + random.below(pause_ms)));
        node.kill();
        kills += 1;
        node.start();
    }
    println!("{jobs} jobs, {kills} kills");
    let list = node.read("jobs/list");
    let ids = list.lines().skip(1).map(|line| number(line.split_whitespace().next().unwrap()));
    for id in ids {
        let n = usize::try_from(id - 1).unwrap();
        let (code, lines): (u64, String) = (codes[n], (n..=n + 3000).map(|line| format!("{line}\n")).collect());
        let result = text(&node, &format!("jobs/{id}/result"));
        assert!(result.contains(&format!("\nexit code {code}\n")), "{id}: {result}");
        // The one moment at which a kill costs an attempt; nothing of that has run.
        let events = node.shell("sh", &format!("sed -E '/ (succeeded|failed)/q' jobs/{id}/events")).stdout;
        let cut_short =
            String::from_utf8(events).unwrap().matches("the daemon went while it gave the job its machine").count();
        let attempt = format!("\nattempt {}\n", 1 + cut_short);
        assert!(result.contains(&attempt), "it was lost, and run again: {}", node.trace_text());
        assert!(out(&node, id) == lines, "{id}: {result}");
        assert_eq!(text(&node, &format!("jobs/{id}/err")), format!("{n}\n"));
    }
    leaves_nothing_but_warm(&mut node);
}

/// What waits for jobs goes when the daemon ends.
fn leaves_nothing_but_warm(node: &mut Node) {
    node.stop();
    node.start();
    leaves_nothing(node);
    nothing_is_left(node);
}

mod slow {
    use super::*;

    #[test]
    fn some_machines_through_some_kills() {
        many(8, 4_000);
    }

    /// The shim is made when the daemon is dead already, of what that has handed over.
    #[test]
    fn a_machine_that_was_to_wait_goes_though_its_daemon_never_saw_it() {
        let mut node = Node::qemu();
        let nursery = node.child("shim");
        kill_process(nursery, Signal::STOP).unwrap();
        new_job(&node, "cmd=true image=tiny isolation=pool memory=128M");
        let has = |node: &Node, name: &str| warm_folders(node).iter().any(|folder| folder.join(name).exists());
        until(&node, "a machine that is asked for", || has(&node, "socket"));
        // To hand it over is the next thing that the daemon does, and nothing shows it.
        std::thread::sleep(Duration::from_secs(2));
        node.kill();
        kill_process(nursery, Signal::CONT).unwrap();
        until(&node, "its end", || has(&node, "exit"));
        node.start();
        end_of(&node, 1);
        leaves_nothing_but_warm(&mut node);
    }

    #[test]
    fn machines_that_wait_go_with_their_daemon_however_that_goes() {
        let mut node = Node::qemu();
        let run = |node: &Node| {
            let id = new_job(
                node,
                "cmd='echo 1 > /seen; cat /proc/sys/kernel/random/boot_id' image=tiny isolation=pool memory=128M",
            );
            assert_eq!(end_of(node, id), "succeeded", "{}", text(node, &format!("jobs/{id}/err")));
            out(node, id)
        };
        let first = run(&node);
        until(&node, "machines that wait", || warm(&node) == 2);
        assert_ne!(run(&node), first, "each has its own");
        until(&node, "machines that wait", || warm(&node) == 2);
        node.kill();
        until(&node, "the end of all machines", || node.job_processes().is_empty());
        node.start();
        until(&node, "that nothing is left of them", || warm(&node) == 0);
        leaves_nothing(&node);
        // A daemon that ends in order takes them along, and all that there was of them.
        run(&node);
        until(&node, "machines that wait", || warm(&node) == 2);
        node.stop();
        assert_eq!((warm(&node), node.job_processes().len()), (0, 0));
        node.start();
        leaves_nothing(&node);
    }
}

mod soak {
    #[test]
    fn fifty_machines_and_a_kill_every_five_seconds() {
        super::many(50, 5_000);
    }
}
