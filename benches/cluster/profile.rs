//! A CPU profile of commits: perf samples the stacks of three nodes under load, and each sample counts for one step.

use crate::lab::Lab;
use crate::load::{Contender, Task, measure};
use crate::tree::BlixardCluster;
use std::process::{Command, Stdio};

const SECONDS: f64 = 4.0;

/// A sample belongs to the first step with a word that its stack contains. Paths have `_` for `::`, so that they also
/// match the releases that were one crate.
const STEPS: [(&str, &[&str]); 9] = [
    ("the audit trail", &["_audit_"]),
    ("the history database", &["storage_archive", "hiqlite"]),
    ("snapshots", &["commit_snapshots", "Replica_snapshot", "raft_snapshots"]),
    ("decoding entries", &["decode_entry", "decode_upto", "_decode\n"]),
    ("9P, parsing and submitting", &["blixard_fs_", "blixard_ninep_frame"]),
    ("TLS and TCP between nodes", &["rustls"]),
    ("Raft and the log's files", &["openraft", "blixard_engine_log_", "blixard_peers_"]),
    ("the agent's scans", &["blixard_engine_agent_", "blixard_engine_services_"]),
    ("applying and publishing", &["blixard_engine_"]),
];
const REST: &str = "the runtime, and the rest";

/// Prints the CPU time per commit of each step, summed over the nodes.
pub fn print(program: &str, lab: &Lab, tree: &BlixardCluster, writers: usize) {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("perf.data");
    let pids: Vec<String> = tree.pids().iter().map(u32::to_string).collect();
    // The program has no frame pointers, so perf copies the top of each stack.
    let perf = Command::new("perf")
        .args(["record", "--quiet", "--event", "cpu-clock", "--freq", "700", "--call-graph", "dwarf,12000"])
        .args(["--mmap-pages", "4096", "--no-buildid-cache", "--pid", &pids.join(","), "--output"])
        .arg(&data)
        .args(["--", "sleep", &SECONDS.to_string()])
        .spawn();
    let Ok(mut perf) = perf else { return println!("(perf is not installed: ./bench installs it)") };
    let leader = tree.leader();
    let stats = measure(tree, &lab.namespace(leader), leader, Task::Write, writers, SECONDS);
    if !perf.wait().unwrap().success() {
        return println!("(perf cannot sample on this host)");
    }
    let mut script = Command::new("perf");
    script.args(["script", "--no-inline", "--fields", "ip,sym", "--input"]).arg(&data).stderr(Stdio::null());
    let stacks = String::from_utf8_lossy(&script.output().unwrap().stdout).replace("::", "_");
    let steps: Vec<&str> = stacks.split("\n\n").filter(|stack| !stack.trim().is_empty()).map(step_of).collect();

    println!("\nCPU time of a commit with {writers} writers, on three nodes: {program}");
    for label in STEPS.map(|(label, _)| label).into_iter().chain([REST]) {
        let share = steps.iter().filter(|step| **step == label).count() as f64 / steps.len() as f64;
        println!("  {label:<30} {:>6.1} µs {:>4.0}%", share * stats.servers_us(), share * 100.0);
    }
}

fn step_of(stack: &str) -> &'static str {
    let step = STEPS.iter().find(|(_, words)| words.iter().any(|word| stack.contains(word)));
    step.map_or(REST, |(label, _)| label)
}
