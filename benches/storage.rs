//! Benchmarks of an incremental backup beside `restic --stdin`, of a recovery beside `restic restore`, of what a
//! frequent plan writes, of one file from a backup, and of a failover on Ceph. They need root.
//!
//! `--only backup|plan|recovery|dump|mount|failover` runs one, and `dump` includes `mount`.
//! `--mib N` sets the data of the recovery.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

#[expect(dead_code, reason = "the tests use all of it")]
#[path = "../tests/system/cluster/lab.rs"]
mod lab;
#[path = "peers/summary.rs"]
mod summary;
#[path = "../tests/support/mod.rs"]
mod support;

use std::fs;
use std::io::Read;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use lab::{Lab, NAMES, Node, wait_for};

const ROUNDS: usize = 3;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// The disk has 1 GiB of random data. restic reads the same disk from a raw file.
const SETUP: &str = "
    head -c 1G /dev/urandom >raw; truncate -s 8G raw
    $B launch tiny db memory=128M disk=8G; $B kill db; qemu-img convert -n -O qcow2 raw alpha/data/vms/1/disk.qcow2
    $B start db; $B cat vms/db/ready; $B plan create nightly dir=$PWD/backups keep-last=1; $B plan run nightly
    restic init; restic backup --stdin <raw";
const EVICT: &str = "sync; find raw alpha/data/vms backups repository -type f -exec dd if={} iflag=nocache count=0 ';'";

/// Runs a script in the lab's directory. `$B` is the command line.
fn shell(lab: &Lab, node: &Node, script: &str) {
    let mut command = node.command_of(Path::new("sh"), &["-ec", script]);
    command.envs([("RESTIC_REPOSITORY", "repository"), ("RESTIC_PASSWORD", "x"), ("RESTIC_CACHE_DIR", "cache")]);
    let output = command.env("B", env!("CARGO_BIN_EXE_blixard")).current_dir(lab.dir()).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// A figure in KiB from /proc, in MiB.
fn mib(path: &str, key: &str) -> f64 {
    let text = fs::read_to_string(path).unwrap_or_default();
    text.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next()?.parse().ok()).unwrap_or(0.0)
        / 1024.0
}

/// The anonymous memory of a process and its descendants.
fn memory_mib(pid: &str) -> f64 {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let children = String::from_iter(threads.flat_map(|thread| fs::read_to_string(thread.path().join("children"))));
    mib(&format!("/proc/{pid}/status"), "RssAnon:") + children.split_whitespace().map(memory_mib).sum::<f64>()
}

/// The seconds, the MiB that the host has read from its disks, and the peak of the added memory.
fn measure(work: impl FnOnce() + Send) -> [f64; 3] {
    let read = mib("/proc/vmstat", "pgpgin");
    let idle = memory_mib("self");
    let mut peak = idle;
    let start = Instant::now();
    std::thread::scope(|scope| {
        let worker = scope.spawn(work);
        while !worker.is_finished() {
            peak = peak.max(memory_mib("self"));
            std::thread::sleep(SAMPLE_INTERVAL);
        }
    });
    [start.elapsed().as_secs_f64(), mib("/proc/vmstat", "pgpgin") - read, peak - idle]
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Repeats a measurement that waits for the loss of a node. A summary has time for only one round.
fn slow_rounds<T>(round: impl FnMut() -> T) -> Vec<T> {
    std::iter::repeat_with(round).take(if summary::is_running() { 1 } else { ROUNDS }).collect()
}

fn incremental_backup() {
    let lab = Lab::new(1);
    let nodes = lab::cluster_with_hypervisor("qemu", &lab, 1);
    let run = |script: &str| shell(&lab, &nodes[0], script);
    let change = |disk: &str| {
        format!(
            "for n in $(seq 0 63); do dd if=/dev/urandom of={disk} bs=64k count=1 seek=$((n * 256)) conv=notrunc; done"
        )
    };
    run(SETUP);
    println!("a backup of 8 GiB with 1 GiB of data, after 64 scattered writes of 64 KiB; median of {ROUNDS}");
    let contenders = [
        ("blixard", format!("$B exec -n db -- sh -c '{}; sync'", change("/dev/vda")), "$B plan run nightly"),
        ("restic --stdin", change("raw"), "restic backup --stdin <raw"),
    ];
    let [ours, theirs] = contenders.map(|(name, change, backup)| {
        let rounds = [(); ROUNDS].map(|()| {
            run(&format!("{change}; {EVICT}"));
            measure(|| run(backup))
        });
        let [seconds, read, memory] = [0, 1, 2].map(|column| median(rounds.iter().map(|round| round[column])));
        println!("  {name:<16} {seconds:>6.2} s {read:>6.0} MiB read {memory:>5.0} MiB of memory");
        [seconds, read, memory]
    });
    let figures = [("an incremental backup", "s"), ("its reads from the disk", "MiB"), ("its added memory", "MiB")];
    for (column, (work, unit)) in figures.into_iter().enumerate() {
        summary::row(work, ours[column], unit, "`restic backup --stdin`", theirs[column]);
    }
    run("$B kill db; $B plan verify nightly");
}

/// What a process and its ended children have written to disks, in MB.
fn written_mb(pid: u32) -> f64 {
    let text = fs::read_to_string(format!("/proc/{pid}/io")).unwrap();
    let bytes = |key: &str| text.lines().find_map(|line| line.strip_prefix(key)?.trim().parse::<f64>().ok()).unwrap();
    (bytes("write_bytes:") - bytes("cancelled_write_bytes:")) / 1e6
}

/// The VMs run on beta, and the plan on alpha. Only the schedule starts runs that leave out the upkeep.
fn frequent_plan() {
    const RUNS: usize = 5;
    let lab = Lab::new(2);
    let nodes = lab::cluster_with_hypervisor("qemu", &lab, 2);
    let run = |script: &str| shell(&lab, &nodes[0], script);
    run("for n in $(seq 10); do $B launch tiny vm$n memory=128M disk=64M node=beta; done
        note=$(printf %0200d 0) n=0
        while [ $(du -sb alpha/data/history/current | cut -f1) -lt 50000000 ]; do
            for write in $(seq 50); do
                n=$((n + 1)); printf \"set note=$n-%s-$note\\n\" $(seq 48) | $B write vms/vm1/ctl
            done
        done
        $B plan create often dir=$PWD/backups node=alpha keep-last=1000; $B plan run often");
    let measure_mb = |work: &dyn Fn()| {
        let before = written_mb(nodes[0].pid());
        work();
        written_mb(nodes[0].pid()) - before
    };
    let await_run = || {
        let last_backup = || nodes[0].value("backups/often/status", "last-backup");
        let earlier = last_backup();
        wait_for("the next run", || last_backup() != earlier);
    };
    let scheduled_mb = || {
        run("$B plan set often every=15s upkeep-every=1d");
        await_run();
        let mb = median((0..RUNS).map(|_| measure_mb(&await_run)));
        run("$B plan set often every=; $B cat backups/often/wait");
        mb
    };
    let backups = || fs::read_dir(lab.dir().join("backups/manifests")).unwrap().count();
    println!("what a plan's node writes per run, for 10 idle VMs and 50 MB of history; median of {RUNS}");
    println!("  with {:>4} backups {:>6.2} MB", backups(), scheduled_mb());
    // Copies of the manifests stand for older backups.
    run("cd backups/manifests; for file in *; do
        for n in $(seq 10 25); do cp $file ${file%@*}@20$n${file##*@????}; done; done");
    println!("  with {:>4} backups {:>6.2} MB", backups(), scheduled_mb());
    println!("  with the upkeep   {:>6.2} MB", measure_mb(&|| run("$B plan run often")));
    run("$B kill $(seq 10)");
}

/// The plan's directory is on alpha, and the VM is recovered from one of the other hosts to the other. restic restores
/// the same data from a local repository. Both start with cold caches, and end with their data on the disk.
fn recovery(mib: u64) {
    let lab = Lab::new(3);
    let mut nodes = lab::cluster_with_hypervisor("qemu", &lab, 3);
    let setup = format!(
        "head -c {mib}M /dev/urandom >raw; restic init; restic backup raw; $B node cordon alpha
        $B launch tiny db memory=128M disk=2G; $B kill db
        qemu-img convert -n -O qcow2 raw */data/vms/1/disk.qcow2; rm raw
        $B plan create often dir=$PWD/backups node=alpha keep-last=1; $B plan run often"
    );
    shell(&lab, &nodes[0], &setup);
    let evict = "sync; find backups repository -type f -exec dd if={} iflag=nocache count=0 ';'";
    let rounds = slow_rounds(|| {
        let name = nodes[0].value("vms/db/status", "node").unwrap();
        let host = NAMES.iter().position(|known| *known == name).unwrap();
        nodes[host].kill();
        let status = format!("nodes/{name}/status");
        wait_for("the loss of the node", || nodes[0].value(&status, "state").is_some_and(|state| state == "lost"));
        let run = |script: &str| shell(&lab, &nodes[0], script);
        run(evict);
        let recovered = measure(|| run(&format!("$B node recover {name} --yes")));
        run(evict);
        let restored = measure(|| run("restic restore latest --target restored; sync restored/raw"));
        assert_ne!(nodes[0].value("vms/db/status", "node").unwrap(), name);
        nodes[host].start(&[]);
        let kept = "db-root-kept";
        let remove = format!("$B cat volumes/{kept}/wait; $B volume set {kept} protect=no; $B volume delete {kept}");
        shell(&lab, &nodes[0], &format!("rm -r restored; {remove}"));
        [recovered, restored]
    });
    println!("the recovery of a stopped VM whose disk has {mib} MiB of data, from another node");
    let [ours, theirs] = [(0, "node recover"), (1, "restic restore")].map(|(row, name)| {
        let [seconds, read, memory] = [0, 1, 2].map(|column| median(rounds.iter().map(|round| round[row][column])));
        println!("  {name:<16} {seconds:>6.2} s {read:>6.0} MiB read {memory:>5.0} MiB of memory");
        seconds
    });
    summary::row(&format!("the recovery of a VM with {mib} MiB of data"), ours, "s", "`restic restore`", theirs);
}

/// The disk has ext4 with a small file and this much other data. Each backup is read from a cold directory.
fn dump(gib: u64) {
    let lab = Lab::new(1);
    let nodes = lab::cluster_with_hypervisor("qemu", &lab, 1);
    let run = |script: &str| shell(&lab, &nodes[0], script);
    let container = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/make-container");
    run(&format!(
        r#"{container} true '"Cmd": ["sleep", "1d"]' | $B image import box -
        mkdir -p files/etc; echo first >files/etc/first; echo second >files/etc/second
        for n in $(seq {gib}); do mkdir files/$n; head -c 1G /dev/urandom | split -b 4M - files/$n/; done
        mke2fs -q -t ext4 -d files raw 16G; rm -r files; $B volume create data size=16G
        qemu-img convert -n -O qcow2 --target-is-zero raw alpha/data/volumes/*/disk.qcow2; rm raw
        $B launch box web memory=160M disk=200M mount=data:/data; $B kill web
        $B plan create nightly dir=$PWD/backups keep-last=1; $B plan run nightly; $B delete web; $B volume delete data
        find backups/chunks -type f -exec touch -a -d 2000-01-01 {{}} +; sync"#
    ));
    let [first, ..] = measure(|| run("$B cp web@latest:/data/etc/first - | grep first"));
    // A read moves an access time that is older than the file.
    run("find backups/chunks -type f -anewer backups/lock >read");
    let chunks = fs::read_to_string(lab.dir().join("read")).unwrap().lines().count();
    assert!(chunks > 0, "this file system records no access times");
    let [second, ..] = measure(|| run("$B cp web@latest:/data/etc/second - | grep second"));
    println!("a small file from the backup of a container with {gib} GiB in a volume");
    println!("  first file  {first:>6.2} s {chunks:>3} chunks and indexes\n  second file {second:>6.2} s");
    if gib == 1 {
        let restore = "$B backup restore --plan nightly --backup web --trial --name copy; $B start copy --ready
            $B cp copy:/data/etc/first - | grep first";
        let [restored, ..] = measure(|| run(restore));
        println!("  a trial restore, start and cp {restored:>6.2} s");
        summary::row("`cp` of the first file from a backup", first, "s", "a trial restore", restored);
        summary::row_without_peer("`cp` of a second file", second, "s");
        run("$B kill copy");
    }
}

/// A container has 1,000 files of 3 KB in 20 directories, and five snapshots. Each figure is a median.
fn mounted_dump() {
    let lab = Lab::new(1);
    let nodes = lab::cluster_with_hypervisor("qemu", &lab, 1);
    let run = |script: &str| shell(&lab, &nodes[0], script);
    let container = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/make-container");
    let fill = "for dir in $(seq 20); do mkdir -p /data/$dir
        for file in $(seq 50); do head -c 3072 /dev/urandom >/data/$dir/$file; done; done";
    // The first job and the first reader have their templates made.
    run(&format!(
        r#"{container} true '"Cmd": ["sleep", "1d"]' | $B image import box -; $B launch box web memory=256M
        $B exec -n web -- sh -ec '{fill}'; $B snapshot create web first
        $B run true image=tiny --follow; $B cp web/first:/data/1/1 warm; sleep 20"#
    ));
    let time = |script: &str| {
        let start = Instant::now();
        run(script);
        start.elapsed().as_secs_f64()
    };
    let rounds = [(); ROUNDS].map(|()| {
        // New snapshots have no reader yet.
        run("rm -rf copy; for old in $($B snapshot list web | awk 'NR > 1 { print $1 }'); do $B snapshot delete web $old; done
            for n in 0 1 2 3 4 5; do $B snapshot create web s$n; done");
        let job = time("$B run true image=tiny --follow");
        let first = time("$B cp web/s0:/data/1/1 first");
        let copy = time("$B cp -r web/s0:/data copy");
        let mount = lab.dir().join("dump");
        let mut dump = nodes[0].command_of(Path::new(env!("CARGO_BIN_EXE_blixard")), &["dump", "web"]);
        let mut dump = dump.arg(&mount).stdout(Stdio::piped()).spawn().unwrap();
        dump.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        // A mount exists only in its command's mount namespace.
        let root = format!("/proc/{}/root{}/snapshots", dump.id(), mount.display());
        let [search, again] = [(); 2].map(|()| time(&format!("[ $(grep -rc needle {root}/s0/data | wc -l) = 1000 ]")));
        let versions = time(&format!("[ $(cat {root}/s[1-5]/data/1/1 | wc -c) = 15360 ]"));
        run(&format!("kill {}", dump.id()));
        dump.wait().unwrap();
        [job, first, copy, search, again, versions]
    });
    let [job, first, copy, search, again, versions] =
        [0, 1, 2, 3, 4, 5].map(|column| median(rounds.iter().map(|round| round[column])));
    println!("1,000 files of 3 KB in the snapshots of a container; median of {ROUNDS}");
    for (name, seconds, peer, peer_seconds) in [
        ("`cp` of the first file from a snapshot", first, "a job in a VM", job),
        ("`grep -r` of 1,000 files on the mount", search, "`blixard cp -r`", copy),
        ("the same again", again, "`blixard cp -r`", copy),
        ("`cat` of one file in five snapshots", versions, "a job in a VM", job),
    ] {
        println!("  {name:<40} {seconds:>6.2} s {:>6.2} x {peer} ({peer_seconds:.2} s)", seconds / peer_seconds);
        summary::row(name, seconds, "s", peer, peer_seconds);
    }
    run("$B kill web");
}

fn failover() {
    let lab = Lab::new(3);
    let mut nodes = lab::cluster_with_hypervisor("qemu", &lab, 3);
    let script = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/ceph"));
    let mut ceph = nodes[0].command_of(script, &[lab.dir().join("ceph").to_str().unwrap(), &nodes[0].address()]);
    let mut ceph = ceph.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    ceph.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let setup = "$B secret set key <ceph/key; $B storage create fast pool=vms monitors=10.98.0.1 secret=key
        $B node cordon alpha; $B launch tiny db memory=128M disk=1G storage=fast ha=restart";
    shell(&lab, &nodes[0], setup);
    let value = |node: &Node, key: &str| node.value("vms/db/status", key).unwrap_or_default();
    let rounds = slow_rounds(|| {
        shell(&lab, &nodes[0], "$B cat vms/db/ready; $B exec -n db -- dd if=/dev/zero of=/dev/vda count=1 conv=fsync");
        let host = NAMES.iter().position(|name| *name == value(&nodes[0], "node")).unwrap();
        let qemu = value(&nodes[0], "pid");
        lab.partition(&[host]);
        let start = Instant::now();
        nodes[host].kill();
        shell(&lab, &nodes[0], &format!("kill -KILL {qemu}"));
        wait_for("the takeover", || value(&nodes[0], "node") != NAMES[host]);
        let placed = start.elapsed();
        wait_for("the start", || value(&nodes[0], "state") == "running");
        let running = start.elapsed();
        lab.heal();
        nodes[host].start(&[]);
        [placed, running]
    });
    let [placed, running] = [0, 1].map(|column| median(rounds.iter().map(|round| round[column].as_secs_f64())));
    println!("from the death of a host, with the default lease and a disk in Ceph");
    println!("  placed on another node {placed:>6.1} s\n  fenced and running     {running:>6.1} s");
    summary::row_without_peer("a failover on Ceph, from the host's death to the VM's start", running, "s");
    shell(&lab, &nodes[0], "$B kill db");
    ceph.wait().unwrap();
}

fn main() {
    let option = |name: &str| std::env::args().skip_while(|argument| argument != name).nth(1);
    let only = option("--only").unwrap_or_default();
    let parts = ["backup", "plan", "recovery", "dump", "mount", "failover"];
    assert!(only.is_empty() || parts.contains(&&*only), "--only takes one of {parts:?}");
    let is_chosen = |name: &str| only.is_empty() || only == name;
    if is_chosen("backup") {
        incremental_backup();
    }
    if is_chosen("plan") && !summary::is_running() {
        frequent_plan();
    }
    if is_chosen("recovery") {
        recovery(option("--mib").map_or(1024, |mib| mib.parse().expect("--mib takes a number")));
    }
    if is_chosen("dump") {
        dump(1);
    }
    if is_chosen("dump") && !summary::is_running() {
        dump(10);
    }
    if is_chosen("dump") || only == "mount" {
        mounted_dump();
    }
    if is_chosen("failover") {
        failover();
    }
}
