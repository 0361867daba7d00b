//! Jobs in real VMs, on a real daemon.

use super::{
    assert_no_job_resources, delete_jobs_and_assert_clean, final_state, job_stdout, new_job, parse_number, read_text,
};
use crate::node::fixture::Node;
use crate::support::random::Random;
use crate::support::wait::wait_for;
use rustix::process::{Signal, kill_process};
use std::path::PathBuf;
use std::time::Duration;

/// The directories of pre-booted VMs.
fn warm_dirs(node: &Node) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(node.data().join("jobs")).unwrap().flatten();
    let idle = entries.filter(|entry| entry.file_name().to_str().unwrap().starts_with("warm-"));
    idle.map(|entry| entry.path()).filter(|dir| !dir.join("template").exists()).collect()
}

fn warm_count(node: &Node) -> usize {
    warm_dirs(node).len()
}

#[test]
fn job_runs_in_its_own_vm() {
    let node = Node::qemu();
    let refused = |line: &str| node.write("jobs/new", line).unwrap_err().raw_os_error().unwrap();
    assert_eq!(refused("cmd=true image=tony\n"), 2);
    assert!(node.read("err").contains("image 'tony' was not found: did you mean 'tiny'?"), "{}", node.read("err"));
    assert_eq!(refused("cmd=true isolation=vm\n"), 22);
    assert!(node.read("err").contains("isolation=vm requires image="), "{}", node.read("err"));

    let id = new_job(&node, "cmd='uname -r; sort; cat /etc/hostname; exit 4' image=tiny memory=128M in=open");
    node.write(&format!("jobs/{id}/in"), "pear\napple\n").unwrap();
    assert_eq!(final_state(&node, id), "failed");
    let host = rustix::system::uname().release().to_string_lossy().into_owned();
    let stdout = job_stdout(&node, id);
    assert!(stdout.ends_with("\napple\npear\n") && !stdout.starts_with(&host), "{stdout}");
    let status = read_text(&node, &format!("jobs/{id}/status"));
    assert!(status.contains("\nisolation vm\n") && status.contains("\nimage tiny\n"), "{status}");
    assert!(read_text(&node, &format!("jobs/{id}/result")).contains("\nexit code 4\n"));

    let files = "d=$(mktemp -d); head -c 2500000 /dev/urandom > $d/file; tar -C $d -czf $d/a.tgz file; \
                 blixard run 'wc -c < file; pwd' --files $d/a.tgz image=tiny memory=128M -f; rm -r $d";
    assert_eq!(String::from_utf8_lossy(&node.shell("sh", files).stdout), "2500000\n/work\n");
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn several_jobs_run_in_an_existing_vm() {
    let mut node = Node::qemu();
    let vm = node.new_vm("name=web image=tiny memory=192M").unwrap();
    let waiting = new_job(&node, "cmd='cat /seen; echo out; echo err >&2; cat' vm=web in=open");
    assert!(read_text(&node, &format!("jobs/{waiting}/why")).contains(&format!("cannot run it in vm {vm}")));
    node.write(&format!("vms/{vm}/ctl"), "start\n").unwrap();
    wait_for("the guest", || node.value("vms/web/status", "guest").as_deref() == Some("ready"));
    // Two jobs run at once. Each has its own work directory, but they share the VM's file system.
    let other = new_job(
        &node,
        &format!("cmd='echo 7 > /seen; pwd; ls -A; touch left; setsid sleep 1000 & exec sleep 1000' vm={vm} in=none"),
    );
    wait_for("the other job's work directory", || stdout_so_far(&node, other).starts_with("/work/"));
    let third = new_job(&node, "cmd='cat /seen' vm=web in=none");
    assert_eq!((final_state(&node, third), job_stdout(&node, third)), ("succeeded".to_owned(), "7\n".to_owned()));
    let result = read_text(&node, &format!("jobs/{third}/result"));
    assert!(result.contains("\ncpu ") && result.contains("\nmemory-peak "), "{result}");
    assert!(node.shell("sh", "echo one | blixard secret set token").status.success());
    let with_secrets = new_job(&node, "cmd='echo $T; cat $F' secret=T:token secret=F:token:file vm=web in=none");
    assert_eq!(final_state(&node, with_secrets), "succeeded");
    assert_eq!(job_stdout(&node, with_secrets), "one\none\n");
    // The job survives a daemon restart and finishes at the end of its input.
    node.kill();
    node.start();
    node.write(&format!("jobs/{waiting}/in"), "read\n").unwrap();
    assert_eq!(final_state(&node, waiting), "succeeded");
    assert!(job_stdout(&node, waiting).ends_with("out\nread\n"), "{}", job_stdout(&node, waiting));
    assert_eq!(read_text(&node, &format!("jobs/{waiting}/err")).lines().last(), Some("err"));
    // A cancelled job leaves nothing in the guest. A job whose VM stops is lost.
    node.write(&format!("jobs/{other}/ctl"), "cancel\n").unwrap();
    assert_eq!(final_state(&node, other), "cancelled");
    let probe = new_job(&node, "cmd='ls /work; ps | grep \"[s]leep 1000\"; true' vm=web in=none");
    assert_eq!(final_state(&node, probe), "succeeded");
    assert_eq!(job_stdout(&node, probe), format!("{probe}-1\n"), "only the job's own directory remains");
    // A killed guest agent is respawned.
    node.type_at_console(vm, "killall -KILL blixard-guest; echo killed-$((40 + 2))", "killed-42");
    let lost = new_job(&node, "cmd='echo on; exec sleep 1000' vm=web in=none retries=0 on-lost=fail");
    wait_for("the job to start", || stdout_so_far(&node, lost) == "on\n");
    node.write(&format!("vms/{vm}/ctl"), "kill\n").unwrap();
    assert_eq!(final_state(&node, lost), "failed");
    assert!(read_text(&node, &format!("jobs/{lost}/status")).contains("the VM went away"));
    node.wait(vm);
    node.delete(vm);
    // The VMs' shared network stays, but nothing of the jobs does.
    for id in [waiting, other, third, with_secrets, probe, lost] {
        std::fs::remove_dir(node.mount().join(format!("jobs/{id}"))).unwrap();
    }
    wait_for("the cleanup of all jobs", || {
        std::fs::read_dir(node.data().join("jobs")).unwrap().next().is_none() && node.job_processes().is_empty()
    });
}

/// The job's stdout so far.
fn stdout_so_far(node: &Node, id: u64) -> String {
    String::from_utf8(node.shell("sh", &format!("blixard logs {id}")).stdout).unwrap()
}

/// Runs VM jobs while repeatedly killing the daemon. Checks all output and exit codes, and that nothing is left.
fn run_jobs_with_kills(jobs: u64, pause_ms: u64) {
    let mut node = Node::qemu();
    let mut random = Random::seeded();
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
        // This sleep randomizes the time of the kill; it does not wait for anything.
        std::thread::sleep(Duration::from_millis(pause_ms / 2 + random.below(pause_ms)));
        node.kill();
        kills += 1;
        node.start();
    }
    println!("{jobs} jobs, {kills} kills");
    let list = node.read("jobs/list");
    let ids = list.lines().skip(1).map(|line| parse_number(line.split_whitespace().next().unwrap()));
    for id in ids {
        let n = usize::try_from(id - 1).unwrap();
        let (code, lines): (u64, String) = (codes[n], (n..=n + 3000).map(|line| format!("{line}\n")).collect());
        let result = read_text(&node, &format!("jobs/{id}/result"));
        assert!(result.contains(&format!("\nexit code {code}\n")), "{id}: {result}");
        // The only window in which a kill costs an attempt. That attempt has not run anything.
        let events = node.shell("sh", &format!("sed -E '/ (succeeded|failed)/q' jobs/{id}/events")).stdout;
        let interrupted =
            String::from_utf8(events).unwrap().matches("the daemon exited while handing the VM to the job").count();
        let attempt = format!("\nattempt {}\n", 1 + interrupted);
        assert!(result.contains(&attempt), "the job was lost and rerun: {}", node.log_text());
        assert!(job_stdout(&node, id) == lines, "{id}: {result}");
        assert_eq!(read_text(&node, &format!("jobs/{id}/err")), format!("{n}\n"));
    }
    restart_and_assert_clean(&mut node);
}

/// Restarts the daemon to discard pre-booted VMs, then asserts that nothing is left.
fn restart_and_assert_clean(node: &mut Node) {
    node.stop();
    node.start();
    delete_jobs_and_assert_clean(node);
    assert_no_job_resources(node);
}

mod slow {
    use super::*;

    #[test]
    fn vm_jobs_survive_daemon_kills() {
        run_jobs_with_kills(2, 4_000);
    }
}

mod soak {
    use super::*;

    /// The zygote forks the shim after the daemon has died, from a request that was already sent.
    #[test]
    fn warm_vm_started_after_its_daemon_died_exits() {
        let mut node = Node::qemu();
        let zygote = node.child_pid("shim");
        kill_process(zygote, Signal::STOP).unwrap();
        new_job(&node, "cmd=true image=tiny isolation=pool memory=128M");
        let has = |node: &Node, name: &str| warm_dirs(node).iter().any(|dir| dir.join(name).exists());
        wait_for("the request for a pre-booted vm", || has(&node, "socket"));
        // The daemon sends the request next, and there is no event to wait for.
        std::thread::sleep(Duration::from_secs(2));
        node.kill();
        kill_process(zygote, Signal::CONT).unwrap();
        wait_for("the pre-booted vm to exit", || has(&node, "exit"));
        node.start();
        final_state(&node, 1);
        restart_and_assert_clean(&mut node);
    }

    #[test]
    fn warm_vms_exit_when_the_daemon_stops_or_is_killed() {
        let mut node = Node::qemu();
        let run = |node: &Node| {
            let id = new_job(
                node,
                "cmd='echo 1 > /seen; cat /proc/sys/kernel/random/boot_id' image=tiny isolation=pool memory=128M",
            );
            assert_eq!(final_state(node, id), "succeeded", "{}", read_text(node, &format!("jobs/{id}/err")));
            job_stdout(node, id)
        };
        let first = run(&node);
        wait_for("pre-booted vms", || warm_count(&node) == 2);
        assert_ne!(run(&node), first, "each job gets a different vm");
        wait_for("pre-booted vms", || warm_count(&node) == 2);
        assert_eq!(crate::node::leaks::leaks(&node), "", "pre-booted vms are in no state, but are no leak");
        node.kill();
        wait_for("all vms to exit", || node.job_processes().is_empty());
        node.start();
        wait_for("the cleanup of the pre-booted vms", || warm_count(&node) == 0);
        delete_jobs_and_assert_clean(&node);
        // A clean shutdown stops the pre-booted VMs and removes their files.
        run(&node);
        wait_for("pre-booted vms", || warm_count(&node) == 2);
        node.stop();
        assert_eq!((warm_count(&node), node.job_processes().len()), (0, 0));
        node.start();
        delete_jobs_and_assert_clean(&node);
    }

    #[test]
    fn fifty_vm_jobs_survive_a_kill_every_five_seconds() {
        run_jobs_with_kills(50, 5_000);
    }
}
