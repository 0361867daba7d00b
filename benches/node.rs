//! Benchmark of one node against comparable tools, in the same run: reads over FUSE and 9P against libfuse and diod, VM
//! start against plain QEMU and libvirt, listing against virsh, and memory use.
//!
//! `./bench` installs the other tools and runs this. Use the ratios, not the absolute numbers: the host is shared and
//! noisy. `./bench node --idle` measures only the memory of an idle node.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

#[path = "peers/mod.rs"]
mod peers;

use blixard::ninep::client::Client;
use peers::{Diod, Node};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const SECONDS: f64 = 3.0;

/// The total calls of `act` per second on `threads` threads.
fn rate(threads: usize, act: impl Fn() + Sync) -> f64 {
    let start = Instant::now();
    let counts: u64 = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..threads)
            .map(|_| {
                scope.spawn(|| {
                    let mut n = 0_u64;
                    while start.elapsed().as_secs_f64() < SECONDS {
                        act();
                        n += 1;
                    }
                    n
                })
            })
            .collect();
        workers.into_iter().map(|w| w.join().unwrap()).sum()
    });
    counts as f64 / start.elapsed().as_secs_f64()
}

fn row(label: &str, ours: f64, peer_name: &str, peer: f64, unit: &str) {
    println!("{label:<44} {ours:>12.1} {unit:<6} {peer_name:<22} {peer:>12.1}   ratio {:.2}", ours / peer);
}

fn print_value(label: &str, ours: f64, unit: &str) {
    println!("{label:<44} {ours:>12.1} {unit}");
}

/// A mount of a minimal libfuse program.
struct Hello {
    mount: tempfile::TempDir,
}

impl Hello {
    fn start() -> Option<Hello> {
        let binary = std::env::var("BLIXARD_BENCH_HELLO").ok()?;
        let mount = tempfile::tempdir().unwrap();
        let done =
            Command::new(binary).arg(mount.path()).args(["-o", "attr_timeout=0,entry_timeout=0"]).status().ok()?;
        done.success().then_some(Hello { mount })
    }
}

impl Drop for Hello {
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(self.mount.path(), rustix::mount::UnmountFlags::DETACH);
    }
}

fn read_file(path: &Path) {
    let mut text = Vec::new();
    std::fs::File::open(path).unwrap().read_to_end(&mut text).unwrap();
    assert!(!text.is_empty());
}

fn fuse_reads(node: &Node) {
    let Some(hello) = Hello::start() else { return println!("(the libfuse program is missing: ./bench builds it)") };
    let (ours, theirs) = (node.at("vms/1/status"), hello.mount.path().join("vms/1/status"));
    for threads in [1, 4] {
        let peer = rate(threads, || read_file(&theirs));
        row(
            &format!("open, read, close of status, FUSE, {threads} readers"),
            rate(threads, || read_file(&ours)),
            "libfuse hello",
            peer,
            "/s",
        );
        let peer = rate(threads, || {
            std::fs::metadata(&theirs).unwrap();
        });
        row(
            &format!("stat of status, FUSE, {threads} readers"),
            rate(threads, || {
                std::fs::metadata(&ours).unwrap();
            }),
            "libfuse hello",
            peer,
            "/s",
        );
    }
}

/// Measures ctl commands, each in its own write(2) and durable on return. The baseline is a read of a status file.
/// `./bench commit` measures a bare commit.
fn ctl_commits(node: &Node) {
    const WRITERS: [usize; 2] = [1, 64];
    let ids = node.new_vms(&"image=tiny memory=64M\n".repeat(WRITERS[1]));
    for writers in WRITERS {
        let next = std::sync::atomic::AtomicUsize::new(0);
        let commits = rate(writers, || {
            // Vary the value, so that every entry changes the state.
            let n = next.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            let id = ids[n % ids.len()];
            node.write(&format!("vms/{id}/ctl"), &format!("set grace={}s\n", 1 + n / ids.len() % 3600));
        });
        let peer = rate(writers, || read_file(&node.at("vms/1/status")));
        row(&format!("open, write, close of a ctl, FUSE, {writers} writers"), commits, "reading a status", peer, "/s");
    }
}

fn ninep_rate(runtime: &tokio::runtime::Runtime, dial: &str, aname: &str, path: &str, concurrency: usize) -> f64 {
    let dial = dial.parse().unwrap();
    runtime.block_on(async {
        let client = Client::connect_to(&dial, aname).await.unwrap();
        let (start, mut count) = (Instant::now(), 0_u64);
        while start.elapsed().as_secs_f64() < SECONDS {
            let reads = (0..concurrency).map(|_| client.read_all(path));
            count += futures::future::join_all(reads)
                .await
                .into_iter()
                .map(|text| u64::from(!text.unwrap().is_empty()))
                .sum::<u64>();
        }
        count as f64 / start.elapsed().as_secs_f64()
    })
}

/// A node's tree through `blixard mount`.
struct Remote {
    mount: tempfile::TempDir,
    child: Child,
}

impl Remote {
    fn start(dial: &str) -> Remote {
        let mount = tempfile::tempdir().unwrap();
        let mut child = Command::new(peers::program())
            .args(["mount", dial, mount.path().to_str().unwrap()])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert!(line.starts_with("ready"), "the tree was not mounted");
        Remote { mount, child }
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        let pid = rustix::process::Pid::from_child(&self.child);
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        let _ = self.child.wait();
    }
}

fn remote_reads(node: &Node) {
    let remote = Remote::start(&format!("unix!{}/sock", node.data().display()));
    let (remote_path, local_path) = (remote.mount.path().join("vms/1/status"), node.at("vms/1/status"));
    for readers in [1, 4] {
        let (ours, direct) = (rate(readers, || read_file(&remote_path)), rate(readers, || read_file(&local_path)));
        row(&format!("the same through blixard mount, {readers} readers"), ours, "direct FUSE mount", direct, "/s");
        let stat = |path: &Path| rate(readers, || assert!(std::fs::metadata(path).unwrap().len() > 0));
        row(
            &format!("stat through blixard mount, {readers} readers"),
            stat(&remote_path),
            "direct FUSE mount",
            stat(&local_path),
            "/s",
        );
    }
}

fn ninep_reads(node: &Node) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let Some(diod) = Diod::start(&[("status", node.read("vms/1/status").len())]) else {
        return println!("(diod is not installed: ./bench installs it)");
    };
    let ours = format!("unix!{}/sock", node.data().display());
    let theirs = format!("tcp!127.0.0.1!{}", diod.port);
    for concurrency in [1, 16] {
        let peer = ninep_rate(&runtime, &theirs, &diod.path, "status", concurrency);
        let mine = ninep_rate(&runtime, &ours, "", "vms/1/status", concurrency);
        row(&format!("walk, open, read, clunk of status, 9P, {concurrency} at once"), mine, "diod, tmpfs", peer, "/s");
    }
}

/// Waits until a file is not empty. Every contender is polled in the same way, once per millisecond.
fn wait_for_output(path: &Path) {
    while std::fs::metadata(path).map_or(0, |m| m.len()) == 0 {
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn median(mut times: Vec<f64>) -> f64 {
    times.sort_by(f64::total_cmp);
    times[times.len() / 2]
}

fn blixard_start(node: &Node, id: u64, generation: u64) -> f64 {
    let started = Instant::now();
    node.write(&format!("vms/{id}/ctl"), "start\n");
    wait_for_output(&node.data().join(format!("vms/{id}/{generation}/console.out")));
    let elapsed_ms = started.elapsed().as_secs_f64() * 1e3;
    node.write(&format!("vms/{id}/ctl"), "kill\n");
    assert_eq!(node.read(&format!("vms/{id}/wait")).trim(), "stopped");
    elapsed_ms
}

/// The QEMU command line of a Blixard VM, with paths instead of descriptors and user networking instead of the tap
/// device.
fn plain_arguments(node: &Node, id: u64, dir: &Path) -> Vec<String> {
    node.write(&format!("vms/{id}/ctl"), "start\n");
    assert_eq!(node.read(&format!("vms/{id}/wait")).trim(), "running");
    let status = node.read(&format!("vms/{id}/status"));
    let pid = status.lines().find_map(|l| l.strip_prefix("pid ")).unwrap();
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap();
    node.write(&format!("vms/{id}/ctl"), "kill\n");
    assert_eq!(node.read(&format!("vms/{id}/wait")).trim(), "stopped");
    let images = std::env::var("BLIXARD_IMAGES").unwrap();
    let words = String::from_utf8(line).unwrap();
    words
        .trim_end_matches('\0')
        .split('\0')
        .skip(1)
        .map(|word| match word {
            "/proc/self/fd/3" => format!("{images}/tiny/kernel"),
            "/proc/self/fd/4" => format!("{images}/tiny/initrd"),
            word if word.starts_with("tap,") => "user,id=net".to_owned(),
            word if word.starts_with("pipe,") => format!("file,id=console,path={}/console.log", dir.display()),
            word if word.starts_with("socket,id=") => {
                let id = word.split(['=', ',']).nth(2).unwrap();
                format!("socket,id={id},path={}/{id},server=on,wait=off", dir.display())
            }
            word => word.to_owned(),
        })
        .collect()
}

fn plain_start(arguments: &[String], dir: &Path) -> f64 {
    let log = dir.join("console.log");
    let _ = std::fs::remove_file(&log);
    let started = Instant::now();
    let mut child = Command::new("qemu-system-x86_64").args(arguments).stderr(Stdio::null()).spawn().unwrap();
    wait_for_output(&log);
    let elapsed_ms = started.elapsed().as_secs_f64() * 1e3;
    child.kill().unwrap();
    child.wait().unwrap();
    elapsed_ms
}

fn virsh(arguments: &[&str]) -> Option<String> {
    let output = Command::new("virsh").args(["-q", "-c", "qemu:///system"]).args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

fn domain(name: &str, log: &Path, cmdline: &str) -> String {
    let images = std::env::var("BLIXARD_IMAGES").unwrap();
    format!(
        "<domain type='qemu'><name>{name}</name><memory unit='MiB'>128</memory><vcpu>1</vcpu>\
         <os><type arch='x86_64' machine='q35'>hvm</type><kernel>{images}/tiny/kernel</kernel>\
         <initrd>{images}/tiny/initrd</initrd><cmdline>{cmdline}</cmdline></os><features><acpi/></features>\
         <cpu mode='maximum'/><devices><serial type='file'><source path='{}'/></serial></devices></domain>",
        log.display()
    )
}

fn libvirt_start(cmdline: &str) -> Option<f64> {
    let dir = tempfile::Builder::new().prefix("lv").tempdir().unwrap();
    std::fs::set_permissions(dir.path(), std::os::unix::fs::PermissionsExt::from_mode(0o777)).unwrap();
    let (xml, log) = (dir.path().join("xml"), dir.path().join("log"));
    std::fs::write(&xml, domain("blixard-bench", &log, cmdline)).unwrap();
    let mut times = Vec::new();
    for _ in 0..5 {
        let _ = std::fs::remove_file(&log);
        let started = Instant::now();
        virsh(&["create", xml.to_str().unwrap()])?;
        wait_for_output(&log);
        times.push(started.elapsed().as_secs_f64() * 1e3);
        virsh(&["destroy", "blixard-bench"])?;
    }
    Some(median(times))
}

fn starts() {
    let node = Node::start("qemu");
    let id = node.new_vms("image=tiny memory=128M\n")[0];
    let dir = tempfile::tempdir().unwrap();
    let arguments = plain_arguments(&node, id, dir.path());
    let ours = median((0..7).map(|n| blixard_start(&node, id, n + 2)).collect());
    let plain = median((0..7).map(|_| plain_start(&arguments, dir.path())).collect());
    row("echo start to the guest's first line", ours, "plain QEMU", plain, "ms");
    print_value("  over plain QEMU", ours - plain, "ms");
    let at = arguments.iter().position(|a| a == "-append").unwrap();
    match libvirt_start(&arguments[at + 1]) {
        Some(libvirt) => row("  the same against libvirt", ours, "virsh create", libvirt, "ms"),
        None => println!("  (libvirt is missing, or did not start the domain)"),
    }
}

/// Prints an idle node's resident memory by kind of mapping, and returns the total in KiB.
fn idle_memory(node: &Node) -> u64 {
    // The allocator returns what the start has freed after a second.
    std::thread::sleep(Duration::from_secs(2));
    let program = peers::program().canonicalize().unwrap();
    let maps = std::fs::read_to_string(format!("/proc/{}/smaps", node.pid())).unwrap();
    let mut parts = BTreeMap::new();
    let mut part = "";
    for line in maps.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            ["Rss:", kib, _] => *parts.entry(part).or_insert(0) += kib.parse::<u64>().unwrap(),
            [key, ..] if key.ends_with(':') => {}
            [_, "r-xp", .., path] if Path::new(path) == program => part = "the program's code",
            [.., path] if Path::new(path) == program => part = "the program's constants and data",
            [.., path] if path.starts_with('/') => part = "libraries and other files",
            _ => part = "heaps and stacks",
        }
    }
    let total = parts.values().sum();
    print_value("memory of an idle node", total as f64 / 1024.0, "MiB");
    for (part, kib) in parts {
        print_value(&format!("  {part}"), kib as f64 / 1024.0, "MiB");
    }
    total
}

fn many_vms() {
    let node = Node::start("simulated");
    let idle = idle_memory(&node);
    let create_vms = |n: usize| {
        // A write is at most 64 KiB.
        for chunk in (0..n).collect::<Vec<_>>().chunks(1_000) {
            let ids = node.new_vms(&"image=tiny memory=128M\n".repeat(chunk.len()));
            for id in ids {
                node.write(&format!("vms/{id}/ctl"), "start\n");
            }
        }
    };
    let started = Instant::now();
    create_vms(1_000);
    print_value("1,000 simulated VMs created and started", started.elapsed().as_secs_f64() * 1e3, "ms");
    let domains = libvirt_thousand();
    let status = 1e6 / rate(1, || read_file(&node.at("vms/500/status")));
    let list = 1e3 / rate(1, || read_file(&node.at("vms/list")));
    match domains {
        Some((state, listing)) => {
            row("status of one of 1,000 VMs", status, "virsh domstate", state * 1e3, "µs");
            row("list of 1,000 VMs", list, "virsh list --all", listing, "ms");
        }
        None => {
            print_value("status of one of 1,000 VMs", status, "µs");
            print_value("list of 1,000 VMs", list, "ms");
        }
    }
    create_vms(9_000);
    let last = node.read("vms/list").lines().count() - 1;
    assert_eq!(node.read(&format!("vms/{last}/wait")).trim(), "running");
    std::thread::sleep(Duration::from_secs(2));
    print_value("memory of a node with 10,000 running VMs", node.rss_kib() as f64 / 1024.0, "MiB");
    print_value("  per VM", (node.rss_kib() - idle) as f64 * 1024.0 / 10_000.0, "bytes");
    print_value("list of 10,000 VMs", 1e3 / rate(1, || read_file(&node.at("vms/list"))), "ms");
    print_value(
        "ls of 10,000 VMs",
        1e3 / rate(1, || assert!(std::fs::read_dir(node.at("vms")).unwrap().count() > 10_000)),
        "ms",
    );
}

/// The milliseconds per `domstate` and per `list` over one connection, with 1,000 defined domains.
fn libvirt_thousand() -> Option<(f64, f64)> {
    virsh(&["version"])?;
    let dir = tempfile::tempdir().unwrap();
    let mut script = String::new();
    for n in 0..1_000 {
        let file = dir.path().join(format!("{n}.xml"));
        std::fs::write(&file, domain(&format!("blixard-bench-{n}"), Path::new("/dev/null"), "quiet")).unwrap();
        script.push_str(&format!("define {}\n", file.display()));
    }
    let batch = |text: &str| {
        let mut child = Command::new("virsh")
            .args(["-q", "-c", "qemu:///system"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .ok()?;
        child.stdin.take()?.write_all(text.as_bytes()).ok()?;
        child.wait().ok()
    };
    batch(&script)?;
    let time = |command: &str, n: usize| {
        let baseline_start = Instant::now();
        batch("version\n")?;
        let empty = baseline_start.elapsed();
        let started = Instant::now();
        batch(&format!("{command}\n").repeat(n))?;
        Some((started.elapsed().saturating_sub(empty)).as_secs_f64() * 1e3 / n as f64)
    };
    let times = (time("domstate blixard-bench-500", 500)?, time("list --all", 20)?);
    let undo: String = (0..1_000).map(|n| format!("undefine blixard-bench-{n}\n")).collect();
    batch(&undo)?;
    Some(times)
}

fn main() {
    if std::env::args().any(|argument| argument == "--idle") {
        idle_memory(&Node::start("simulated"));
        return;
    }
    let reads = Node::start("simulated");
    let id = reads.new_vms("name=web image=tiny memory=128M\n")[0];
    reads.write(&format!("vms/{id}/ctl"), "start\n");
    fuse_reads(&reads);
    ctl_commits(&reads);
    remote_reads(&reads);
    ninep_reads(&reads);
    drop(reads);
    starts();
    many_vms();
}
