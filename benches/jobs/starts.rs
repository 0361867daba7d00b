//! The latency from a job's submission to its first output for each isolation level, against fork and exec and against
//! plain QEMU.

use super::{Daemon, median, summary};
use blixard::ninep::client::Client;
use blixard::ninep::linux::open;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Sample counts: many processes, because their times vary, and few VMs, because they take seconds under emulation.
const PROCESSES: usize = 50;
const VMS: usize = 5;
/// The attributes of the jobs that run in VMs.
const VM_ATTRIBUTES: &str = "image=tiny memory=128M disk=1M";

fn ms_since(start: Instant) -> f64 {
    start.elapsed().as_secs_f64() * 1e3
}

/// The milliseconds from submitting a job until its first output is read.
async fn first_output(client: &Client, attributes: &str) -> f64 {
    let file = client.open("jobs/new", open::READ_WRITE).await.unwrap();
    let start = Instant::now();
    file.write(0, format!("cmd='echo x' in=none {attributes}\n").as_bytes()).await.unwrap();
    let number = file.read_all().await.unwrap();
    let id = String::from_utf8_lossy(&number).trim().to_owned();
    let out = client.open(&format!("jobs/{id}/out"), open::READ_ONLY).await.unwrap();
    assert_eq!(&*out.read(0).await.unwrap(), b"x\n", "{attributes}");
    ms_since(start)
}

fn fork_and_exec() -> f64 {
    let start = Instant::now();
    assert_eq!(Command::new("/bin/sh").args(["-c", "echo x"]).output().unwrap().stdout, b"x\n");
    ms_since(start)
}

async fn read(client: &Client, path: &str) -> String {
    String::from_utf8(client.read_all(path).await.unwrap()).unwrap()
}

/// The QEMU command line of a job's VM, adapted to run without a job.
async fn plain_arguments(client: &Client, images: &str) -> Vec<String> {
    let file = client.open("jobs/new", open::READ_WRITE).await.unwrap();
    file.write(0, format!("cmd='sleep 1000' in=none isolation=vm {VM_ATTRIBUTES}\n").as_bytes()).await.unwrap();
    let id = String::from_utf8(file.read_all().await.unwrap()).unwrap().trim().to_owned();
    let words = loop {
        let lines = std::fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path().join("cmdline"));
        let lines = lines.filter_map(|path| String::from_utf8(std::fs::read(path).ok()?).ok());
        let is_qemu = |line: &str| line.split('\0').next().unwrap().contains("qemu-system");
        // The VM that becomes the template starts at the same time. Only that one has a monitor.
        let of_job = |line: &String| is_qemu(line) && line.contains("blixard.job") && !line.contains("\0-qmp\0");
        if let Some(line) = lines.into_iter().find(of_job) {
            break line;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    let ctl = client.open(&format!("jobs/{id}/ctl"), open::WRITE_ONLY).await.unwrap();
    ctl.write(0, b"cancel\n").await.unwrap();
    assert_eq!(read(client, &format!("jobs/{id}/wait")).await, "cancelled\n");
    let plain = |word: &str| match word {
        "socket,id=channel,fd=0" => "null,id=channel".to_owned(),
        word => word.replace("/image/", &format!("{images}/tiny/")).replace(" blixard.job", ""),
    };
    words.trim_end_matches('\0').split('\0').map(plain).collect()
}

/// The milliseconds until plain QEMU has booted to a shell.
fn plain_qemu(arguments: &[String]) -> f64 {
    let start = Instant::now();
    let mut qemu = Command::new(&arguments[0]);
    let mut child =
        qemu.args(&arguments[1..]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let console = BufReader::new(child.stdout.take().unwrap()).split(b'\n');
    let ready = console.map_while(Result::ok).any(|line| line.starts_with(b"blixard: ready"));
    let elapsed_ms = ms_since(start);
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(ready, "plain QEMU did not boot: {arguments:?}");
    elapsed_ms
}

/// Starts a VM for `isolation=shared`.
async fn start_shared_vm(client: &Client) {
    let file = client.open("vms/new", open::READ_WRITE).await.unwrap();
    file.write(0, b"name=host image=tiny memory=128M\n").await.unwrap();
    client.open("vms/host/ctl", open::WRITE_ONLY).await.unwrap().write(0, b"start\n").await.unwrap();
    while !read(client, "vms/host/status").await.contains("\nguest ready\n") {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn row(label: &str, ours: f64, peer_name: &str, peer: f64, target: &str) {
    println!(
        "  isolation={label:<8} {ours:>8.1} ms; {peer_name}: {peer:.1} ms; overhead: {:+.1} ms{target}",
        ours - peer
    );
    summary::row(&format!("to a job's first output, `isolation={label}`"), ours, "ms", peer_name, peer);
}

/// Prints a line for each isolation.
pub async fn starts(daemon: &Daemon) {
    let client = daemon.client().await;
    println!("submit to first output");
    let (mut ours, mut plain) = (Vec::new(), Vec::new());
    for _ in 0..PROCESSES {
        ours.push(first_output(&client, "memory=16M disk=1M").await);
        plain.push(fork_and_exec());
    }
    row("process", median(ours), "fork and exec", median(plain), " (target 5)");
    let Ok(images) = std::env::var("BLIXARD_IMAGES") else {
        return println!("  (no images to boot VMs from: ./bench builds them)");
    };
    let arguments = plain_arguments(&client, &images).await;
    let plain = median((0..VMS).map(|_| plain_qemu(&arguments)).collect());
    start_shared_vm(&client).await;
    for isolation in ["vm", "pool", "shared"] {
        // The pool takes several boots to refill.
        if isolation == "pool" && summary::is_running() {
            continue;
        }
        let attributes = match isolation {
            "shared" => "isolation=shared vm=host memory=16M disk=1M".to_owned(),
            _ => format!("isolation={isolation} {VM_ATTRIBUTES}"),
        };
        // The first job fills the pool for the others, and is not counted.
        let mut ours = Vec::new();
        for _ in 0..=VMS {
            ours.push(first_output(&client, &attributes).await);
            if isolation == "pool" {
                tokio::time::sleep(Duration::from_secs_f64(plain * 4.0 / 1e3)).await;
            }
        }
        row(isolation, median(ours.split_off(1)), "QEMU's boot to a shell", plain, "");
    }
    // The VM would outlive the daemon.
    client.open("vms/host/ctl", open::WRITE_ONLY).await.unwrap().write(0, b"kill\n").await.unwrap();
    assert_eq!(read(&client, "vms/host/wait").await, "stopped\n");
}
