//! Benchmark of `blixard top` and the dashboard on a node that runs 10,000 simulated VMs: the time to the first screen,
//! and the node's extra CPU time for an idle view. It also times the commands that read every VM.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing, clippy::panic)]

mod peers;

use blixard::engine::host::stats;
use peers::{Node, reserve_port, summary};
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

const BLIXARD: &str = env!("CARGO_BIN_EXE_blixard");
const VMS: usize = 10_000;
const ROUNDS: usize = 3;
/// A multiple of the 10 s at which usage is sampled and read.
const IDLE: Duration = Duration::from_secs(20);
/// Time for the reads that follow the first screen.
const SETTLE: Duration = Duration::from_secs(2);
const SCREEN_TIMEOUT: Duration = Duration::from_secs(30);

fn dial(node: &Node) -> String {
    format!("unix!{}/sock", node.data().display())
}

/// `blixard top` in a tmux server of its own.
struct Top(tempfile::TempDir);

impl Top {
    /// Returns with the milliseconds until all VMs were listed, including the start of tmux.
    fn open(node: &Node) -> (Top, u128) {
        let (top, started) = (Top(tempfile::tempdir().unwrap()), Instant::now());
        top.tmux(&["new-session", "-d", "-x", "160", "-y", "50", BLIXARD, "top", "--at", &dial(node)]);
        while !top.tmux(&["capture-pane", "-p"]).contains(&format!(" 1 of {VMS} ")) {
            assert!(started.elapsed() < SCREEN_TIMEOUT, "top did not list the VMs");
            sleep(Duration::from_millis(5));
        }
        (top, started.elapsed().as_millis())
    }

    fn tmux(&self, arguments: &[&str]) -> String {
        let socket = self.0.path().join("socket");
        let output = Command::new("tmux").args(["-u", "-f", "/dev/null", "-S"]).arg(socket).args(arguments).output();
        String::from_utf8(output.expect("tmux is not installed").stdout).unwrap()
    }
}

impl Drop for Top {
    fn drop(&mut self) {
        self.tmux(&["kill-server"]);
    }
}

/// The dashboard in headless Chromium.
struct Dashboard(Child);

impl Dashboard {
    /// Returns with the milliseconds to the first screen, without the start of the browser.
    fn open(node: &Node) -> (Dashboard, u128) {
        let login = Command::new(BLIXARD).args(["dashboard", "--at", &dial(node)]).output().unwrap();
        assert!(login.status.success(), "{login:?}");
        let mut command = Command::new("node");
        command.arg(PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("dashboard/bench.js"));
        command.arg(String::from_utf8(login.stdout).unwrap().trim()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let (mut dashboard, mut line) = (Dashboard(command.spawn().unwrap()), String::new());
        BufReader::new(dashboard.0.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        (dashboard, line.trim().parse().expect("bench.js printed no time"))
    }
}

impl Drop for Dashboard {
    fn drop(&mut self) {
        // This closes the script's standard input first, which ends it.
        let _ = self.0.wait();
    }
}

/// The node's CPU time, in percent of one core.
fn idle_cpu(node: &Node) -> f64 {
    sleep(SETTLE);
    let cpu = || stats::of_process(node.pid()).unwrap().unwrap().cpu;
    let (before, started) = (cpu(), Instant::now());
    sleep(IDLE);
    (cpu() - before).as_secs_f64() / started.elapsed().as_secs_f64() * 100.0
}

fn report<View>(name: &str, node: &Node, baseline: f64, open: fn(&Node) -> (View, u128)) {
    let mut times: Vec<u128> = (1..ROUNDS).map(|_| open(node).1).collect();
    let (_view, time) = open(node);
    times.push(time);
    times.sort_unstable();
    let (median, longest) = (times[ROUNDS / 2], times[ROUNDS - 1]);
    if summary::is_running() {
        return summary::row_without_peer(&format!("the first screen of {name}"), median as f64, "ms");
    }
    let extra = idle_cpu(node) - baseline;
    println!("{name:<14} first screen {median:>4} ms (longest {longest} ms); idle: {extra:+.2} % of a core");
}

/// Prints the median time of a command, and returns its output.
fn time_command(node: &Node, arguments: &[&str]) -> String {
    let mut runs = [(); ROUNDS].map(|()| {
        let started = Instant::now();
        let output = Command::new(BLIXARD).args(arguments).env("BLIXARD", dial(node)).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        (started.elapsed().as_millis(), String::from_utf8(output.stdout).unwrap())
    });
    runs.sort_unstable();
    println!("{:<10} {:>4} ms (longest {} ms)", arguments[0], runs[ROUNDS / 2].0, runs[ROUNDS - 1].0);
    summary::row_without_peer(&format!("`blixard {}`", arguments[0]), runs[ROUNDS / 2].0 as f64, "ms");
    std::mem::take(&mut runs[0].1)
}

fn report_commands(node: &Node) {
    assert_eq!(time_command(node, &["list"]).lines().count(), VMS + 1);
    let specs = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&specs, time_command(node, &["export"])).unwrap();
    assert_eq!(time_command(node, &["apply", specs.path().to_str().unwrap()]), "");
}

fn main() {
    let node = Node::start_with("simulated", &["--http", &format!("127.0.0.1:{}", reserve_port())]);
    node.start_vms(VMS);
    let baseline = idle_cpu(&node);
    println!("the node with {VMS} running VMs and no view: {baseline:.2} % of a core");
    summary::row_without_peer("CPU time while idle", baseline, "% of a core");
    report_commands(&node);
    report("`blixard top`", &node, baseline, Top::open);
    report("the dashboard", &node, baseline, Dashboard::open);
    println!("targets: under 1000 ms, and under +1 % of a core");
}
