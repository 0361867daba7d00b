//! Real guests in a cluster. Files that only the owner node can serve are read and written through other nodes.

use super::lab::{Lab, NAMES, cluster_with_hypervisor};
use crate::support::wait::wait_for;
use rustix::process::{Pid, Signal};
use std::process::{Child, Command, Stdio};

mod backup_histories;
mod clones;
mod cloud_image;
mod cpus;
mod devices;
mod disks;
mod exec;
mod failover;
mod manual;
pub(super) mod migration;
mod no_quorum;
mod recovery;
mod replacement;
mod root_disks;
mod shared_storage;
mod shell;
mod transcripts;
mod vm_backup;
mod walk;

#[test]
fn owner_only_files_are_forwarded() {
    let lab = Lab::new(2);
    let mut nodes = cluster_with_hypervisor("qemu", &lab, 2);
    let id = nodes[0].new_object("vms/new", "name=web image=tiny memory=128M").unwrap();
    nodes[0].write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    nodes[1].read("sync");
    assert_eq!(nodes[1].read(&format!("vms/{id}/wait")), "running\n");
    let owner_name = nodes[1].value("vms/web/status", "node").unwrap();
    let owner = nodes.iter().position(|node| NAMES[node.index] == owner_name).unwrap();
    let other = 1 - owner;
    wait_for("the guest", || nodes[other].value("vms/web/status", "guest").is_some_and(|guest| guest == "ready"));
    let ready = |log: &str| log.contains("blixard: ready");
    wait_for("the ready line on both nodes", || {
        ready(&nodes[other].read("vms/web/log")) && ready(&nodes[owner].read("vms/web/log"))
    });
    nodes[other].type_at_console("vms/web/console", "echo from-$((40+2))-afar\n", "from-42-afar");

    // Send some packets, whether or not the address answers.
    let ip = nodes[other].value("vms/web/status", "ip").unwrap();
    let (network, _) = ip.rsplit_once('.').unwrap();
    let ping = format!("ping -c 1 -w 2 {network}.250; echo asked-$((40+2))\n");
    nodes[other].type_at_console("vms/web/console", &ping, "asked-42");

    // The VM's and the node's stats, as measured by the owner.
    let number = |text: Option<String>| blixard::text::size::parse(&text.unwrap_or_default()).unwrap();
    for index in [owner, other] {
        let stat = |key: &str| nodes[index].value("vms/web/stats", key);
        assert_eq!(stat("running").as_deref(), Some("yes"));
        assert_eq!(stat("pid"), nodes[other].value("vms/web/status", "pid"));
        assert!(
            stat("cpu-time").unwrap().trim_end_matches('s').parse::<f64>().unwrap() > 0.1,
            "{:?}",
            stat("cpu-time")
        );
        assert!(number(stat("memory-resident")) > 16 << 20, "{:?}", stat("memory-resident"));
        assert!(number(stat("net-sent-packets")) > 0, "{}", nodes[index].read("vms/web/stats"));
        assert_eq!(stat("disk-written").as_deref(), Some("0"), "it has no disk");
        let stat = |key: &str| nodes[index].value(&format!("nodes/{owner_name}/stats"), key);
        assert_eq!(stat("machines").as_deref(), Some("1"));
        assert!(
            number(stat("memory")) > number(stat("memory-available"))
                && number(stat("disk")) > number(stat("disk-free"))
        );
    }
    let (usage, vm_usage) = (format!("nodes/{owner_name}/usage"), format!("nodes/{owner_name}/vm-usage"));
    wait_for("a row of the owner's usage", || nodes[other].read(&usage).lines().count() > 1);
    let elsewhere = NAMES[nodes[other].index];
    assert_eq!(nodes[owner].value(&format!("nodes/{elsewhere}/stats"), "machines").as_deref(), Some("0"));
    wait_for("a quorum", || nodes[owner].value(&format!("nodes/{elsewhere}/stats"), "quorum").unwrap() == "yes");

    // Forwarded requests use the caller's role: a viewer can read statistics, but not the console.
    nodes[owner].blixard(&["new", "users", "name=eve", "role=viewer"]);
    let identity = lab.dir().join("eve.pem");
    nodes[0].blixard(&["ca", "issue", "eve", "--out", identity.to_str().unwrap()]);
    let dial = format!("tls!{}!5640", nodes[other].address());
    nodes[other].read("sync");
    let as_eve = ["--at", &dial, "--identity", identity.to_str().unwrap()];
    assert!(nodes[owner].blixard(&[&as_eve[..], &["cat", "vms/web/stats"]].concat()).contains("running yes"));
    let log = nodes[owner].command(&[&as_eve[..], &["cat", "vms/web/log"]].concat()).output().unwrap();
    assert!(!log.status.success() && log.stdout.is_empty(), "{log:?}");
    let typed = nodes[owner].command(&[&as_eve[..], &["write", "vms/web/console", "x"]].concat()).output().unwrap();
    assert!(!typed.status.success() && String::from_utf8_lossy(&typed.stderr).contains("no permission"), "{typed:?}");

    // The VM survives its daemon, and forwarded reads fail.
    nodes[owner].kill();
    let error = nodes[other].try_read("vms/web/log").unwrap_err();
    assert!(error.contains("Host is down"), "{error}");
    assert!(nodes[other].read("err").contains(&format!("node '{owner_name}', which has the file, cannot be reached")));
    for path in ["vms/web/stats", "vms/web/usage", &usage, &vm_usage, &format!("nodes/{owner_name}/stats")] {
        let error = nodes[other].try_read(path).unwrap_err();
        assert!(error.contains("Host is down"), "{path}: {error}");
    }
    nodes[owner].start(&[]);
    assert!(ready(&nodes[other].read("vms/web/log")));
    nodes[other].write(&format!("vms/{id}/ctl"), "kill\n").unwrap();
    assert_eq!(nodes[other].read(&format!("vms/{id}/wait")), "stopped\n");
    nodes.iter_mut().for_each(|node| node.signal(rustix::process::Signal::TERM));
    nodes.iter_mut().for_each(|node| drop(node.await_exit()));
}

/// A drain migrates a guest without a disk as soon as it may leave, and leaves nothing behind.
#[test]
fn a_drained_node_ends_up_empty() {
    let lab = Lab::new(2);
    let nodes = cluster_with_hypervisor("qemu", &lab, 2);
    let [alpha, beta] = &nodes[..] else { panic!() };
    let id = alpha.new_object("vms/new", "name=web image=tiny memory=128M node=beta grace=20s").unwrap();
    alpha.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    assert_eq!(alpha.read(&format!("vms/{id}/wait")), "running\n");
    assert_eq!(alpha.value("vms/web/status", "node").unwrap(), "beta");
    assert_eq!(alpha.value("vms/web/status", "why").unwrap(), "it requires node=beta");
    wait_for("the guest", || alpha.value("vms/web/status", "guest").is_some_and(|guest| guest == "ready"));
    alpha.write("nodes/beta/ctl", "drain\n").unwrap();
    wait_for("the reason why the vm stays", || {
        alpha.value("nodes/beta/status", "stays").is_some_and(|reason| reason.contains("node=beta"))
    });
    assert_eq!(alpha.value("vms/web/status", "state").unwrap(), "running", "a vm with no target node is not stopped");
    alpha.write("vms/web/ctl", "set node=\n").unwrap();
    wait_for("the move", || alpha.value("vms/web/status", "node").is_some_and(|node| node == "alpha"));
    beta.read("sync");
    assert_eq!(beta.read(&format!("vms/{id}/wait")), "running\n");
    wait_for("the drain", || {
        alpha.value("nodes/beta/status", "schedule").is_some_and(|schedule| schedule == "drained")
    });
    assert_eq!(alpha.value("nodes/beta/status", "vms").unwrap(), "0");
    wait_for("the removal of the vm's directory", || !beta.data().join("vms").join(&id).exists());
    assert_eq!(beta.value("vms/web/status", "generation").unwrap(), "1", "the guest was not restarted");
    assert_eq!(beta.blixard(&["exec", "web", "echo", "moved"]), "moved\n");
    beta.type_at_console("vms/web/console", "echo on-$((40+2))\n", "on-42");
    wait_for("the log, now forwarded to alpha", || beta.read("vms/web/log").contains("on-42"));
    beta.write("vms/web/ctl", "kill\n").unwrap();
    assert_eq!(beta.read(&format!("vms/{id}/wait")), "stopped\n");
}

/// The VM has been restarted elsewhere by then and must not run twice.
#[test]
fn forgotten_node_kills_its_workloads_when_it_returns() {
    let lab = Lab::new(3);
    let mut nodes = cluster_with_hypervisor("qemu", &lab, 3);
    let id = nodes[0].new_object("vms/new", "name=web image=tiny memory=128M disk=64M node=gamma").unwrap();
    nodes[0].write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    assert_eq!(nodes[0].read(&format!("vms/{id}/wait")), "running\n");
    let job = nodes[0].new_object("jobs/new", "cmd='sleep 1000' isolation=process need=gone on-lost=fail").unwrap();
    nodes[0].write("nodes/gamma/ctl", "set labels=gone\n").unwrap();
    wait_for("the job", || {
        nodes[0].value(&format!("jobs/{job}/status"), "state").is_some_and(|state| state == "running")
    });
    nodes[0].write(&format!("vms/{id}/ctl"), "set node=\n").unwrap();
    nodes[2].read("sync");
    let pid = |path: &str| nodes[0].value(path, "pid").unwrap();
    let pids = [pid("vms/web/status"), pid(&format!("jobs/{job}/status"))];
    // A zombie has no command line.
    let is_running = |pid: &&String| std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty());
    nodes[2].kill();
    wait_for("the node to be forgotten", || nodes[0].write("nodes/gamma/ctl", "forget\n").is_ok());
    nodes[0].write(&format!("vms/{id}/ctl"), "blank-disk\nstart\n").unwrap();
    assert_eq!(nodes[0].read(&format!("vms/{id}/wait")), "running\n");
    assert_eq!(pids.iter().filter(is_running).count(), 2, "no daemon was running to kill them");
    nodes[2].spawn(&[]);
    let log = nodes[2].await_exit();
    assert!(log.contains("removed from the cluster, and its VMs and jobs have been stopped"), "{log}");
    assert_eq!(pids.iter().filter(is_running).count(), 0, "{log}");
    // The disk is set aside, so that a later VM with the same id does not inherit it.
    let vms = nodes[2].data().join("vms");
    assert!(vms.join(format!("{id}.removed-1/disk.qcow2")).exists() && !vms.join(&id).exists());
    let (others, gamma) = nodes.split_at_mut(2);
    gamma[0].join(&others[1]);
    wait_for("the audit line", || gamma[0].read("log").contains("forget"));
    others[0].write("vms/web/ctl", "kill\n").unwrap();
    assert_eq!(others[0].read(&format!("vms/{id}/wait")), "stopped\n");
}

/// The command lines of processes that mention `dir`.
fn processes_of(dir: &std::path::Path) -> Vec<String> {
    let entries = std::fs::read_dir("/proc").unwrap().flatten();
    let lines = entries.filter_map(|entry| std::fs::read_to_string(entry.path().join("cmdline")).ok());
    lines.filter(|line| line.contains(dir.to_str().unwrap())).collect()
}

/// Runs the script that `./run --cluster 3` runs after the build.
struct ClusterScript {
    dir: tempfile::TempDir,
    name: String,
    process: Option<Child>,
}

impl ClusterScript {
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/setup/").to_owned() + program);
        command.arg("3").env("BLIXARD_LAB_NAME", &self.name).stdin(Stdio::null());
        command.env("BLIXARD_LAB", self.dir.path().join("lab")).env("BLIXARD_LAB_MOUNTS", self.dir.path().join("n"));
        command
            .env("BLIXARD_BINARY", env!("CARGO_BIN_EXE_blixard"))
            .env("BLIXARD_IMAGES", crate::support::images::images());
        command
    }

    /// Starts the script and waits until it reports that the cluster is up.
    fn start(&mut self) {
        let transcript = self.dir.path().join("said");
        let file = std::fs::File::create(&transcript).unwrap();
        self.process = Some(self.command("cluster").stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap());
        let text = || std::fs::read_to_string(&transcript).unwrap();
        wait_for("a cluster", || {
            let exit = self.process.as_mut().unwrap().try_wait().unwrap();
            assert!(exit.is_none(), "{exit:?}: {}", text());
            text().contains("== in another shell")
        });
    }

    /// Stops the script, as Ctrl-C does.
    fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            rustix::process::kill_process(Pid::from_child(&process), Signal::TERM).unwrap();
            process.wait().unwrap();
        }
    }

    fn read(&self, path: &str) -> String {
        std::fs::read_to_string(self.dir.path().join("n").join(path)).unwrap()
    }
}

impl Drop for ClusterScript {
    fn drop(&mut self) {
        self.stop();
        // The nodes' fence deadline files are on a tmpfs, outside the test's directory.
        let nodes = std::fs::read_dir(self.dir.path().join("lab")).into_iter().flatten().flatten();
        for file in nodes.filter_map(|node| std::fs::read_link(node.path().join("deadline")).ok()) {
            let _gone = std::fs::remove_file(file);
        }
        let mut down = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/setup/lab"));
        let _ended = down.args(["down", "3"]).env("BLIXARD_LAB_NAME", &self.name).status();
    }
}

/// Runs the commands in docs/cluster/clusters.md for `./run --cluster 3`, with this test's directories substituted.
#[test]
fn cluster_docs_example_works() {
    let (dir, name) = (tempfile::Builder::new().prefix("c").tempdir().unwrap(), format!("bx{}r", std::process::id()));
    let mut script = ClusterScript { dir, name, process: None };
    script.start();
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/cluster/clusters.md")).unwrap();
    let (_, section) = page.split_once("## Try it on one machine\n").unwrap();
    let (_, part) = section.split_once("In another shell:\n").unwrap();
    let typed: Vec<&str> = part.split("\n## ").next().unwrap().lines().filter_map(|l| l.strip_prefix("    ")).collect();
    assert!(typed.len() >= 8, "{typed:?}");
    let within = |path: &str| format!("{}/", script.dir.path().join(path).display());
    let typed = typed.join("\n").replace("/n/", &within("n")).replace("/var/lib/blixard-lab/", &within("lab"));
    let output = Command::new("bash").args(["-euc", &typed]).stdin(Stdio::null()).output().unwrap();
    let transcript = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{typed}\n{transcript}");
    assert!(
        transcript.contains("gamma  3   up     open      voter")
            && transcript.contains("running\n")
            && transcript.contains("quorum yes"),
        "{transcript}"
    );
    let status = script.read("beta/vms/web/status");
    assert!(status.contains("\ncpus 2\n") && !status.contains("\nnode alpha\n"), "{status}");
    // The old process was killed on its node, although that node's daemon was gone.
    let old_vms_dir = script.dir.path().join("lab/alpha/vms");
    assert_eq!(processes_of(&old_vms_dir), Vec::<String>::new());
    script.stop();
    script.start();
    wait_for("the cleanup on the old node", || !old_vms_dir.join("1").exists());
    std::fs::write(script.dir.path().join("n/beta/vms/web/ctl"), "kill\n").unwrap();
    assert_eq!(script.read("beta/vms/web/wait"), "stopped\n");
}
