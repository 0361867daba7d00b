//! A line takes effect only once it has ended, through every frontend and from real programs.

use super::fixture::{Node, simulated};
use super::remote_mount::RemoteMount;
use crate::support::wait::wait_for;
use blixard::ninep::client::Client;
use blixard::ninep::linux::open;
use blixard::text::attrs::parse_document;
use std::fs::File;
use std::io::Write;
use std::path::Path;

/// Many of its prefixes are valid lines with another meaning. `{n}` is the number of the attempt.
const SCRIPT: &str =
    "name=a{n} image=tiny memory=64M note=one\r\n# image=tiny\nimage=tiny name=b{n} note='twö 2' cpus=2 memory=96M";

/// The memory, note and CPUs of each VM of an attempt.
fn created(node: &Node, first_id: u64) -> Vec<String> {
    let spec = |id| std::fs::read(node.mount().join(format!("vms/{id}/spec"))).ok();
    let describe = |spec: Vec<u8>| {
        let words = Vec::from_iter(parse_document(&spec).unwrap().into_iter().flat_map(|line| line.attrs));
        let value = |key| words.iter().find(|word| word.key == key).and_then(|word| word.value.as_deref());
        ["memory", "note", "cpus"].map(|key| value(key).unwrap_or("-")).join(" ")
    };
    (first_id..).map_while(spec).map(describe).collect()
}

/// `send` writes each piece whatever the outcome of the last, closes the file, and returns which writes succeeded.
fn check_every_cut(node: &Node, send: impl Fn([&[u8]; 2]) -> [bool; 2]) {
    let (mut next_id, mut whole_count) = (1, 0);
    let length = SCRIPT.len();
    for cut in 1..length {
        let script = SCRIPT.replace("{n}", &format!("{cut:03}"));
        let (first, second) = script.as_bytes().split_at(cut);
        let accepted = send([first, second]);
        let vms = created(node, next_id);
        next_id += vms.len() as u64;
        if accepted == [true, true] {
            assert_eq!(vms, ["64M one 1", "96M twö 2 2"], "cut at {cut}");
            whole_count += 1;
        } else {
            // Only a write without a newline is checked before its line has ended.
            assert!(!first.contains(&b'\n'), "cut at {cut}: {}", node.read("err"));
            assert_eq!((accepted, vms), ([false, false], Vec::new()), "cut at {cut}");
        }
    }
    assert!(whole_count > length / 2, "{whole_count} of {length}");
}

fn through_mount(mount: &Path, pieces: [&[u8]; 2]) -> [bool; 2] {
    let mut new = File::options().write(true).open(mount.join("vms/new")).unwrap();
    pieces.map(|piece| new.write_all(piece).is_ok())
}

#[test]
fn every_cut_through_fuse_gives_the_whole_outcome_or_an_error() {
    let node = simulated();
    check_every_cut(&node, |pieces| through_mount(&node.mount(), pieces));
}

#[test]
fn every_cut_through_a_remote_mount_gives_the_whole_outcome_or_an_error() {
    let node = simulated();
    let remote = RemoteMount::of_node(&node);
    check_every_cut(&node, |pieces| through_mount(&remote.path(), pieces));
}

#[test]
fn every_cut_through_9p_gives_the_whole_outcome_or_an_error() {
    let node = simulated();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(Client::connect(&node.dial().parse().unwrap())).unwrap();
    check_every_cut(&node, |[first, second]| {
        runtime.block_on(async {
            let new = client.open("vms/new", open::WRITE_ONLY).await.unwrap();
            let accepted = [new.write(0, first).await.is_ok(), new.write(first.len() as u64, second).await.is_ok()];
            new.close().await.unwrap();
            accepted
        })
    });
}

/// Returns whether the line has succeeded.
fn run(node: &Node, mount: &Path, shell: &str, line: &str) -> bool {
    node.shell(shell, &format!("cd {}; {line}", mount.display())).status.success()
}

fn job_commands(node: &Node) -> Vec<String> {
    let jobs: Vec<serde_json::Value> = serde_json::from_str(&node.read("jobs/json")).unwrap();
    jobs.iter()
        .map(|job| job["spec"]["argv"].as_array().unwrap().last().unwrap().as_str().unwrap().to_owned())
        .collect()
}

/// Each reads numbers, and prints `cmd='echo NUMBER' at=24h`.
const SWEEPS: &[&str] = &[
    r#"awk '{ print "cmd=\"echo " $1 "\" at=24h" }'"#,
    r#"sed 's/.*/cmd="echo &" at=24h/'"#,
    r#"perl -lne 'print qq(cmd="echo $_" at=24h)'"#,
    r#"jq -r '@json "cmd=\("echo \(.)") at=24h"'"#,
    r#"python3 -u -c 'for n in open(0): print(f"cmd=\"echo {n.strip()}\"", "at=24h")'"#,
    r#"sed 's/.*/cmd="echo &" at=24h/' | dd status=none"#,
];

#[test]
fn sweeps_from_real_programs_create_every_job() {
    let node = simulated();
    let remote = RemoteMount::of_node(&node);
    let mut count = 0;
    for mount in [node.mount(), remote.path()] {
        for sweep in SWEEPS {
            // Unbuffered Python has a commit for each line.
            let last = count + if sweep.starts_with("python") { 40 } else { 400 };
            let line = format!("seq {} {last} | {sweep} > jobs/new", count + 1);
            assert!(run(&node, &mount, "bash", &line), "{line}: {}", node.read("err"));
            count = last;
        }
    }
    // More than one transaction holds.
    for writer in ["dd bs=1M iflag=fullblock status=none > jobs/new", "blixard new jobs - | wc -l | grep -x 3000"] {
        let line = format!("seq {} {} | {} | {writer}", count + 1, count + 3_000, SWEEPS[1]);
        assert!(run(&node, &node.mount(), "bash", &line), "{line}: {}", node.read("err"));
        count += 3_000;
    }
    assert_eq!(job_commands(&node), Vec::from_iter((1..=count).map(|number| format!("echo {number}"))));
}

/// Some of these programs go on writing after an error.
#[test]
fn a_sweep_with_a_bad_line_fails_and_leaves_no_gap() {
    for copier in ["awk 1", "sed ''", "perl -pe 1", "perl -pe '$|=1'", "jq -Rr ."] {
        let node = simulated();
        let line = format!("seq 900 | {} | sed '450s/ at=/ ta=/' | {copier} > jobs/new", SWEEPS[1]);
        assert!(!run(&node, &node.mount(), "bash", &line) || copier.contains("$|"), "{copier}");
        let commands = job_commands(&node);
        assert_eq!(commands, Vec::from_iter((1..=commands.len()).map(|number| format!("echo {number}"))), "{copier}");
        let errors = node.read("err");
        assert!(commands.len() < 450 && errors.lines().last().unwrap().contains("line 450"), "{copier}: {errors}");
    }
}

#[test]
fn only_the_last_close_of_the_opener_ends_a_line() {
    let node = simulated();
    let remote = RemoteMount::of_node(&node);
    node.new_vm("name=k image=tiny memory=64M").unwrap();
    for (mount, shell) in [(node.mount(), "bash"), (node.mount(), "dash"), (remote.path(), "bash")] {
        // A lone `delete` would be accepted.
        for line in [
            r#"python3 -u -c 'print("delete", "preview=yes")' > vms/k/call"#,
            r"{ printf delete; printf ' preview=yes\n'; } > vms/k/call",
            r"{ /bin/printf delete; /bin/true; /bin/printf ' preview=yes'; } > vms/k/call",
            r"{ printf delete >&3; (:); printf ' preview=yes' >&3; cat <&3; } 3<> vms/k/call | grep -x done",
            r#"! sh -c 'printf delete; kill -KILL $$' > vms/k/ctl"#,
            r#"! sh -c 'exec > vms/k/ctl; printf delete; kill -TERM $$'"#,
            r"! sh -ec 'exec > vms/k/ctl; printf delete; false; echo \ preview=yes'",
            // The close returns after the commit.
            r"printf 'set note=a' > vms/k/ctl && grep note=a vms/k/spec",
            r"printf 'set note=b' | cat > vms/k/ctl && grep note=b vms/k/spec",
            r"exec 3> vms/k/ctl; printf 'set note=c' >&3; grep note=b vms/k/spec && exec 3>&- && grep note=c vms/k/spec",
            r"! printf fly > vms/k/ctl",
            r"! printf 'set note=d\nfly' | cat > vms/k/ctl",
        ] {
            assert!(run(&node, &mount, shell, line), "{shell}: {line}: {}", node.read("err"));
            assert_eq!(node.read("vms/k/state"), "defined\n", "{shell}: {line}");
        }
    }
}

#[test]
fn a_child_that_outlives_the_opener_finishes_its_line() {
    let node = simulated();
    node.new_vm("name=k image=tiny memory=64M").unwrap();
    let script = r#"
import subprocess
with open("vms/k/ctl", "w") as ctl:
    line = "printf 'set note=a'; echo >&2; read x; printf b"
    child = subprocess.Popen(["sh", "-c", line], stdin=subprocess.PIPE, stdout=ctl, stderr=subprocess.PIPE)
    child.stderr.readline()
child.communicate(b"\n")
"#;
    assert!(node.shell("python3", script).status.success());
    wait_for("the release to end the line", || node.read("vms/k/spec").contains("note=ab"));
}

#[test]
fn fsync_ends_a_line() {
    let node = simulated();
    let remote = RemoteMount::of_node(&node);
    node.new_vm("name=k image=tiny memory=64M").unwrap();
    for (mount, note) in [(node.mount(), "note=a"), (remote.path(), "note=b")] {
        let mut ctl = File::options().write(true).open(mount.join("vms/k/ctl")).unwrap();
        ctl.write_all(format!("set {note}").as_bytes()).unwrap();
        assert!(!node.read("vms/k/spec").contains(note));
        ctl.sync_all().unwrap();
        assert!(node.read("vms/k/spec").contains(note));
    }
}
