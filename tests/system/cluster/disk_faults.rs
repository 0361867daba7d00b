//! Full, hung and failing disks. The other nodes keep working; the affected node reports the fault and recovers with
//! its disk.

use super::consistency::check_states;
use super::lab::{Lab, NAMES, Node, await_convergence, form_cluster, leader};
use crate::support::wait::wait_for;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// How long a disk hangs: several election timeouts.
const HANG_DURATION: Duration = Duration::from_secs(5);

fn run(program: &str, arguments: &[&str]) {
    let output = Command::new(program).args(arguments).output().unwrap();
    assert!(output.status.success(), "{program} {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// A dedicated file system for a node's data directory.
pub struct Disk {
    dir: PathBuf,
    frozen: bool,
}

impl Disk {
    fn mount(node: &Node, arguments: &[&str]) -> Disk {
        let dir = node.data().to_owned();
        std::fs::create_dir(&dir).unwrap();
        run("mount", &[arguments, &[dir.to_str().unwrap()]].concat());
        run("chmod", &["700", dir.to_str().unwrap()]);
        Disk { dir, frozen: false }
    }

    /// A tmpfs of `mib` MiB.
    pub fn tmpfs(node: &Node, mib: u64) -> Disk {
        Disk::mount(node, &["-t", "tmpfs", "-o", &format!("size={mib}m"), "tmpfs"])
    }

    /// A loop-mounted ext4, which can be frozen.
    fn loop_mounted(node: &Node, file: &Path) -> Disk {
        let file = file.to_str().unwrap();
        run("truncate", &["-s", "512M", file]);
        run("mkfs.ext4", &["-q", "-O", "^has_journal", file]);
        Disk::mount(node, &["-o", "loop", file])
    }

    /// Fills the disk until `free_mib` MiB remain.
    fn fill(&self, free_mib: u64) {
        let ballast = std::fs::File::create(self.dir.join("ballast")).unwrap();
        // The node's history database may take some of the measured space first.
        wait_for("the disk to be filled", || {
            let stats = rustix::fs::statvfs(&self.dir).unwrap();
            let size = (stats.f_bavail * stats.f_frsize).saturating_sub(free_mib << 20);
            rustix::fs::fallocate(&ballast, rustix::fs::FallocateFlags::empty(), 0, size).is_ok()
        });
    }

    /// Uses up the node's reserve until `left_mib` MiB remain.
    fn take_reserve(&self, left_mib: u64) {
        let (reserve, taken) = (self.dir.join("reserve"), self.dir.join("taken"));
        std::fs::rename(&reserve, &taken).unwrap();
        let file = std::fs::File::options().write(true).open(&taken).unwrap();
        file.set_len(file.metadata().unwrap().len() - (left_mib << 20)).unwrap();
    }

    fn free_space(&self) {
        let _ = std::fs::remove_file(self.dir.join("taken"));
        std::fs::remove_file(self.dir.join("ballast")).unwrap();
    }

    /// Blocks all writes until `thaw`.
    fn freeze(&mut self) {
        run("fsfreeze", &["-f", self.dir.to_str().unwrap()]);
        self.frozen = true;
    }

    fn thaw(&mut self) {
        run("fsfreeze", &["-u", self.dir.to_str().unwrap()]);
        self.frozen = false;
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if self.frozen {
            self.thaw();
        }
        let _ = Command::new("umount").args(["-l", self.dir.to_str().unwrap()]).status();
    }
}

/// Creates users through a node. Returns the acknowledged names.
fn write_users(node: &Node, client: &str, count: usize) -> Vec<String> {
    let names = (0..count).map(|n| format!("{client}-{n}"));
    names.filter(|name| node.write("users/new", &format!("name={name}\n")).is_ok()).collect()
}

fn check_users(nodes: &[Node], names: &[String]) {
    await_convergence(nodes);
    for node in nodes {
        let list = node.read("users/list");
        let lost: Vec<_> = names.iter().filter(|name| !list.contains(&format!("{name} "))).collect();
        assert!(lost.is_empty(), "{}: lost {lost:?}", NAMES[node.index]);
    }
}

/// Fills the victim's disk in three stages, checking its behaviour and recovery. Returns the acknowledged users.
fn check_full_disk(nodes: &[Node], disk: &Disk, victim: usize, round: u32) -> Vec<String> {
    let (node, other) = (&nodes[victim], &nodes[(victim + 1) % 3]);
    let (name, log_offset) = (NAMES[victim], node.log_text().len());
    disk.fill(50);
    let refused = node.write("users/new", &format!("name=little-{round}\n")).unwrap_err();
    assert_eq!(refused.raw_os_error(), Some(rustix::io::Errno::NOSPC.raw_os_error()), "{refused}");
    for path in ["status", &format!("nodes/{name}/status")] {
        let message = node.value(path, "disk-full").unwrap_or_default();
        assert!(
            message.contains("no space left for the log: 4") || message.contains("no space left for the log: 50"),
            "{message}"
        );
    }
    let mut acknowledged = write_users(other, &format!("little{round}"), 10);
    assert_eq!(acknowledged.len(), 10, "writes through the other nodes succeed");
    // Longer than the lease expiry timeout of 14 s.
    std::thread::sleep(Duration::from_secs(16));
    assert_eq!(
        other.value(&format!("nodes/{name}/status"), "state").as_deref(),
        Some("up"),
        "the node can still renew its lease"
    );
    disk.free_space();
    wait_for("the node to accept writes again", || node.write("users/new", &format!("name=again-{round}\n")).is_ok());
    assert_eq!(node.value("status", "disk-full"), None);

    // With no space at all the node takes part on its reserve.
    disk.fill(0);
    assert_eq!(write_users(other, &format!("reserve{round}"), 10).len(), 10);
    node.read("sync");
    node.write(&format!("users/reserve{round}-0/ctl"), "delete\n").unwrap();

    // With almost no reserve the node shuts down, and another takes over if it was the leader.
    disk.take_reserve(8);
    wait_for("the node to pause for lack of space", || {
        let _ = other.write("users/new", &format!("name=so-that-something-comes-to-{round}\n"));
        node.log_text()[log_offset..].contains("this node is waiting for free disk space")
    });
    wait_for("the other nodes to sync", || other.try_read("sync").is_ok());
    acknowledged.extend(write_users(other, &format!("none{round}"), 50));
    assert!(acknowledged.len() >= 59, "{}", acknowledged.len());
    disk.free_space();
    wait_for("the node to recover", || node.try_read("sync").is_ok());
    acknowledged.extend(write_users(node, &format!("back{round}"), 5));
    check_users(nodes, &acknowledged);
    acknowledged
}

#[test]
fn full_disk_affects_only_its_node() {
    let lab = Lab::new(3);
    let nodes: Vec<Node> = (0..3).map(|index| Node::new(&lab, index)).collect();
    let disks: Vec<Disk> = nodes.iter().map(|node| Disk::tmpfs(node, 400)).collect();
    let nodes = form_cluster(nodes);
    let leader_index = leader(&nodes);
    let follower = (leader_index + 1) % 3;
    let mut acknowledged = check_full_disk(&nodes, &disks[follower], follower, 1);
    let leader_index = leader(&nodes);
    acknowledged.extend(check_full_disk(&nodes, &disks[leader_index], leader_index, 2));
    check_users(&nodes, &acknowledged);
}

#[test]
fn hung_disk_affects_only_its_node() {
    let lab = Lab::new(3);
    let nodes: Vec<Node> = (0..3).map(|index| Node::new(&lab, index)).collect();
    let mut disks: Vec<Disk> =
        nodes.iter().map(|node| Disk::loop_mounted(node, &node.data().with_file_name("disk"))).collect();
    let nodes = form_cluster(nodes);
    let mut acknowledged = Vec::new();
    for role in ["follower", "leader"] {
        let leader_index = leader(&nodes);
        let victim = if role == "leader" { leader_index } else { (leader_index + 1) % 3 };
        let other = (victim + 1) % 3;
        disks[victim].freeze();
        let started = Instant::now();
        let written = write_users(&nodes[other], &format!("{role}-hangs"), 100);
        assert!(written.len() >= 99, "{role}: {} were acknowledged", written.len());
        assert!(nodes[victim].read("status").contains("seq "), "reads still work");
        std::thread::sleep(HANG_DURATION.saturating_sub(started.elapsed()));
        disks[victim].thaw();
        acknowledged.extend(written);
        wait_for("the node to recover", || nodes[victim].try_read("sync").is_ok());
        acknowledged.extend(write_users(&nodes[victim], &format!("{role}-after"), 5));
        check_users(&nodes, &acknowledged);
    }
}

/// Unlike a full disk, a write error comes without warning and stops Raft itself.
#[test]
fn node_with_an_unwritable_log_reports_it_and_recovers() {
    let lab = Lab::new(3);
    let nodes: Vec<Node> = (0..3).map(|index| Node::new(&lab, index)).collect();
    let _disks: Vec<Disk> =
        nodes.iter().map(|node| Disk::loop_mounted(node, &node.data().with_file_name("disk"))).collect();
    let nodes = form_cluster(nodes);
    let mut acknowledged = Vec::new();
    for (role, after_leader) in [("follower", 1), ("leader", 0)] {
        let index = (leader(&nodes) + after_leader) % 3;
        let (victim, other) = (&nodes[index], &nodes[(index + 1) % 3]);
        let (log, log_offset) = (victim.data().join("log/raft"), victim.log_text().len());
        // ext4 rejects writes to an immutable file even through open descriptors.
        run("chattr", &["-R", "+i", log.to_str().unwrap()]);
        acknowledged.extend(write_users(victim, &format!("{role}-itself"), 1));
        // The second restart shows that the node retried and failed again.
        wait_for("two restarts", || victim.log_text()[log_offset..].matches("restarting").count() >= 2);
        let message = victim.log_text().split_off(log_offset);
        assert!(message.contains("the log has ended") && message.contains("Operation not permitted"), "{message}");
        wait_for("the other nodes to sync", || other.try_read("sync").is_ok());
        let written = write_users(other, &format!("{role}-fails"), 20);
        assert!(written.len() >= 19, "{role}: {written:?}");
        acknowledged.extend(written);
        run("chattr", &["-R", "-i", log.to_str().unwrap()]);
        wait_for("the node to recover", || victim.try_read("sync").is_ok());
        check_users(&nodes, &acknowledged);
    }
    check_states(&lab, &nodes);
}
