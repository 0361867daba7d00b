//! Benchmark of templates: the time from a fork to a finished command against a boot and plain QEMU, the memory of each
//! copy, and VM jobs with and without templates.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

#[path = "peers/mod.rs"]
mod peers;

use blixard::engine::hypervisor::Hypervisor;
use blixard::engine::hypervisor::qemu::{JobVmSpec, Qemu, Template, resume_job_vm, save_job_vm};
use blixard::guest::client::GuestClient;
use blixard::guest::script;
use peers::Node;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tokio::net::{UnixListener, UnixStream};
use tokio::process::Child;

const MEMORY_BYTES: u64 = 256 << 20;
const ROUNDS: usize = 7;
const JOBS: usize = 50;
const JOBS_AT_ONCE: usize = 4;

fn blixard(node: &Node, line: &str) {
    let socket = format!("unix!{}/sock", node.data().display());
    let output =
        Command::new(env!("CARGO_BIN_EXE_blixard")).args(["--at", &socket]).args(line.split(' ')).output().unwrap();
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Runs the command that creates the VM, and then one in it. Returns the milliseconds, and its private MiB.
fn to_command(node: &Node, line: &str, vm: &str) -> [f64; 2] {
    let start = Instant::now();
    blixard(node, line);
    blixard(node, &format!("exec -n {vm} -- true"));
    let time = start.elapsed().as_secs_f64() * 1e3;
    let value = |text: String, key| {
        text.lines()
            .find_map(|line| line.strip_prefix(key)?.trim_matches([' ', '\t', 'k', 'B']).parse::<u32>().ok())
            .unwrap()
    };
    let pid = value(node.read(&format!("vms/{vm}/status")), "pid");
    [time, f64::from(value(std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap(), "RssAnon:")) / 1024.0]
}

/// QEMU with the same kernel and agent, but no disk, network or cgroup. Its copies get no identity.
struct Plain(Vec<String>);

impl Plain {
    async fn new() -> Plain {
        let tiny = std::env::var("BLIXARD_IMAGES").unwrap() + "/tiny";
        let settings = std::fs::read_to_string(format!("{tiny}/image.toml")).unwrap();
        let qemu = Qemu::new("qemu-system-x86_64");
        qemu.probe(None).await;
        Plain(qemu.job_command(&JobVmSpec {
            cpus: 1,
            memory_bytes: MEMORY_BYTES,
            kernel: &format!("{tiny}/kernel"),
            initrd: &format!("{tiny}/initrd"),
            cmdline: settings.rsplit('"').nth(1).unwrap(),
            disk: None,
            network: false,
        }))
    }

    /// Returns the process, its monitor and the agent's channel.
    async fn spawn(&self, more: &str) -> (Child, UnixStream, UnixStream) {
        let directory = tempfile::tempdir().unwrap();
        let monitor = UnixListener::bind(directory.path().join("qmp")).unwrap();
        let (channel, other_end) = UnixStream::pair().unwrap();
        let mut command = tokio::process::Command::new(&self.0[0]);
        command
            .args(&self.0[1..])
            .args(more.split_whitespace())
            .args(["-qmp", &format!("unix:{}/qmp", directory.path().display())]);
        command.stdin(OwnedFd::from(other_end.into_std().unwrap())).stdout(Stdio::null()).kill_on_drop(true);
        (command.spawn().unwrap(), monitor.accept().await.unwrap().0, channel)
    }

    async fn template(&self) -> Template {
        let (_process, monitor, channel) = self.spawn("").await;
        let _guest = GuestClient::connect(channel, false).await.unwrap();
        let saved = tempfile::NamedTempFile::new().unwrap();
        save_job_vm(monitor, saved.reopen().unwrap().into()).await.unwrap();
        Template::split(File::open(&saved).unwrap(), MEMORY_BYTES).unwrap()
    }

    async fn fork_ms(&self, template: &Template) -> f64 {
        let start = Instant::now();
        let memory =
            format!("memory-backend-file,id=pc.ram,size={MEMORY_BYTES},mem-path={}", template.memory_path().display());
        let (_process, monitor, channel) =
            self.spawn(&format!("-S -incoming defer -machine memory-backend=pc.ram -object {memory}")).await;
        resume_job_vm(monitor, template.open_rest().unwrap().into()).await.unwrap();
        script::run(&GuestClient::connect(channel, true).await.unwrap(), &["true"], "", Duration::from_secs(60))
            .await
            .unwrap();
        start.elapsed().as_secs_f64() * 1e3
    }
}

async fn forks() {
    let node = Node::start("qemu");
    to_command(&node, "launch tiny dev disk=1G", "dev");
    let plain = Plain::new().await;
    let template = plain.template().await;
    blixard(&node, "snapshot create dev warm --memory");
    let [first, _] = to_command(&node, "fork dev/warm name=first", "first");
    let mut rounds = Vec::new();
    // Interleaved, so that a change of the host's load affects all alike.
    for n in 0..ROUNDS {
        let [fork, fork_mib] = to_command(&node, &format!("fork dev/warm name=fork{n}"), &format!("fork{n}"));
        let [boot, boot_mib] = to_command(&node, &format!("launch tiny boot{n} disk=1G"), &format!("boot{n}"));
        blixard(&node, &format!("kill fork{n} boot{n}"));
        rounds.push([fork, boot, plain.fork_ms(&template).await, fork_mib, boot_mib]);
    }
    blixard(&node, "kill --all");
    let [fork, boot, qemu, fork_mib, boot_mib] =
        std::array::from_fn(|column| median(rounds.iter().map(|round| round[column])));
    println!("to a finished command in 'tiny' with 256M, median of {ROUNDS}");
    println!("  fork         {fork:>6.0} ms   the first, which makes the template: {first:.0} ms");
    println!("  cold boot    {boot:>6.0} ms   ratio {:.2} (target: at most 0.2)", fork / boot);
    println!("  plain QEMU   {qemu:>6.0} ms   blixard takes {:+.0} ms (target: at most +100)", fork - qemu);
    println!("private memory: {fork_mib:.0} MiB per fork (target: under 50), {boot_mib:.0} MiB after a boot");
}

/// The time includes making the template.
fn jobs_seconds(templates: u8) -> f64 {
    let config = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&config, format!("limits.job_templates = {templates}")).unwrap();
    let node = &Node::start_with("qemu", &["--config", config.path().to_str().unwrap()]);
    let start = Instant::now();
    std::thread::scope(|scope| {
        for first in 0..JOBS_AT_ONCE {
            scope.spawn(move || {
                (first..JOBS)
                    .step_by(JOBS_AT_ONCE)
                    .for_each(|_| blixard(node, "run true isolation=vm image=tiny --follow"))
            });
        }
    });
    start.elapsed().as_secs_f64()
}

#[tokio::main]
async fn main() {
    forks().await;
    let [with, without] = [1, 0].map(jobs_seconds);
    println!("{JOBS} VM jobs, {JOBS_AT_ONCE} at a time");
    println!("  with templates {with:.1} s, without {without:.1} s: {:.1} times faster (target: 5)", without / with);
}
