//! Benchmark of templates: the time from a fork to a finished command against a boot and plain QEMU, the memory of each
//! copy, and VM jobs with and without templates. `--no-jobs` leaves those out.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

#[path = "peers/mod.rs"]
mod peers;

use blixard::engine::hypervisor::Hypervisor;
use blixard::engine::hypervisor::qemu::{JobVmSpec, Qemu, Template, resume_job_vm, save_job_vm};
use blixard::guest::client::GuestClient;
use jiff::Timestamp;
use peers::qemu::{Machine, run};
use peers::steps::{Steps, median};
use peers::{Node, summary};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::net::{UnixListener, UnixStream};
use tokio::process::Child;

const MEMORY_BYTES: u64 = 256 << 20;
const ROUNDS: usize = 7;
const JOBS: usize = 50;
const JOBS_AT_ONCE: usize = 4;
/// The least that gives a copy of `tiny` its own name and addresses.
const IDENTITY: &str = "echo copy > /proc/sys/kernel/hostname; ip addr flush dev eth0; ip link set eth0 down; \
    ip link set eth0 address 5a:00:00:00:00:02 up; ip addr add 10.42.9.9/16 dev eth0; \
    ip route add default via 10.42.0.1";
/// Lets the previous contender finish its clean-up.
const SETTLE_TIME: Duration = Duration::from_millis(200);

fn blixard(node: &Node, line: &str) {
    node.blixard(&Vec::from_iter(line.split(' ')));
}

/// Runs the command that creates the VM, and then one in it. Returns the milliseconds, and its private MiB.
fn to_command(node: &Node, line: &str, vm: &str) -> [f64; 2] {
    let start = Instant::now();
    blixard(node, line);
    blixard(node, &format!("exec -n {vm} -- true"));
    let time = start.elapsed().as_secs_f64() * 1e3;
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.qemu_pid(vm))).unwrap();
    let private = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    [time, private.trim_matches([' ', '\t', 'k', 'B']).parse::<f64>().unwrap() / 1024.0]
}

fn mapping(template: &Template, bytes: u64) -> String {
    let backend = format!("memory-backend-file,id=pc.ram,size={bytes},mem-path={}", template.memory_path().display());
    format!("-S -incoming defer -machine memory-backend=pc.ram -object {backend}")
}

/// QEMU with the devices of the node's VM, and a template of its own.
struct SameDevices {
    machine: Machine,
    template: Template,
}

impl SameDevices {
    async fn new(pid: u32) -> SameDevices {
        let machine = Machine::like(pid, &[], None);
        machine.create_disk("1G");
        let mut source = machine.start(&[]);
        let guest = machine.agent(false).await;
        run(&guest, &["true"]).await;
        let saved = tempfile::NamedTempFile::new().unwrap();
        source.save(saved.as_file());
        let template = Template::split(File::open(&saved).unwrap(), machine.memory_bytes()).unwrap();
        SameDevices { machine, template }
    }

    /// With an identity, the copy also gets what Blixard gives a fork: random numbers, the time, a name and addresses.
    async fn fork_ms(&self, gets_identity: bool) -> f64 {
        self.machine.create_disk("1G");
        tokio::time::sleep(SETTLE_TIME).await;
        let start = Instant::now();
        let arguments = mapping(&self.template, self.machine.memory_bytes());
        let mut qemu = self.machine.start(&Vec::from_iter(arguments.split(' ')));
        qemu.load(&self.template.open_rest().unwrap());
        let guest = self.machine.agent(true).await;
        if gets_identity {
            guest.reseed().await.unwrap();
            guest.write_ctl(&format!("clock {}", Timestamp::now().as_millisecond())).await.unwrap();
            run(&guest, &["/bin/sh", "-ec", IDENTITY]).await;
        }
        run(&guest, &["true"]).await;
        start.elapsed().as_secs_f64() * 1e3
    }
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
            nbd_disks: &[],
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
        let (_process, monitor, channel) = self.spawn(&mapping(template, MEMORY_BYTES)).await;
        resume_job_vm(monitor, template.open_rest().unwrap().into()).await.unwrap();
        run(&GuestClient::connect(channel, true).await.unwrap(), &["true"]).await;
        start.elapsed().as_secs_f64() * 1e3
    }
}

async fn forks() {
    let node = Node::start_with_steps();
    to_command(&node, "launch tiny dev disk=1G", "dev");
    let plain = Plain::new().await;
    let template = plain.template().await;
    let same = SameDevices::new(node.qemu_pid("dev")).await;
    blixard(&node, "snapshot create dev warm --memory");
    let [first, _] = to_command(&node, "fork dev/warm name=first", "first");
    let mut rounds = Vec::new();
    let mut steps = Steps::default();
    // Interleaved, so that a change of the host's load affects all alike.
    for n in 0..ROUNDS {
        tokio::time::sleep(SETTLE_TIME).await;
        let started_at = Timestamp::now();
        let [fork, fork_mib] = to_command(&node, &format!("fork dev/warm name=fork{n}"), &format!("fork{n}"));
        steps.record(&node.log(), started_at, fork);
        let [boot, boot_mib] = to_command(&node, &format!("launch tiny boot{n} disk=1G"), &format!("boot{n}"));
        blixard(&node, &format!("kill fork{n} boot{n}"));
        let (without_identity, with_identity) = (same.fork_ms(false).await, same.fork_ms(true).await);
        rounds.push([fork, boot, plain.fork_ms(&template).await, without_identity, with_identity, fork_mib, boot_mib]);
    }
    blixard(&node, "kill --all");
    let [fork, boot, few_devices, without_identity, with_identity, fork_mib, boot_mib] =
        std::array::from_fn(|column| median(rounds.iter().map(|round| round[column])));
    println!("to a finished command in 'tiny' with 256M, median of {ROUNDS}");
    let row =
        |name: &str, ms: f64, target: &str| println!("  {name:<44} {ms:>6.0} ms   ratio {:.2}{target}", fork / ms);
    println!("  {:<44} {fork:>6.0} ms   the first, which makes the template: {first:.0} ms", "fork");
    row("cold boot", boot, " (target: at most 0.2)");
    row("plain QEMU, no disk or network", few_devices, "");
    row("plain QEMU, the same devices", without_identity, "");
    row("plain QEMU, the same devices and an identity", with_identity, " (target: at most 1.3)");
    steps.print("command");
    println!("private memory: {fork_mib:.0} MiB per fork (target: under 50), {boot_mib:.0} MiB after a boot");
    summary::row("a fork, to a finished command", fork, "ms", "a boot", boot);
    summary::row("a fork, to a finished command", fork, "ms", "QEMU with the same devices", with_identity);
    summary::row("the private memory of a fork", fork_mib, "MiB", "after a boot", boot_mib);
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
    if summary::is_running() || std::env::args().any(|argument| argument == "--no-jobs") {
        return;
    }
    let [with, without] = [1, 0].map(jobs_seconds);
    println!("{JOBS} VM jobs, {JOBS_AT_ONCE} at a time");
    println!("  with templates {with:.1} s, without {without:.1} s: {:.1} times faster (target: 5)", without / with);
}
