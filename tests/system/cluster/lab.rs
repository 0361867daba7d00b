//! Cluster fixture: hosts in network namespaces around a switch that can drop traffic.

use crate::support::image_hashes;
pub use crate::support::wait::wait_for;
use crate::support::wait::{Lazy, TEST_TIMEOUT, wait_for_some};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

pub const NAMES: [&str; 5] = ["alpha", "beta", "gamma", "delta", "eps"];

fn run(program: &str, arguments: &[&str]) -> Output {
    Command::new(program).args(arguments).stdin(Stdio::null()).output().unwrap()
}

fn ip(line: &str) {
    let output = run("ip", &line.split_whitespace().collect::<Vec<_>>());
    assert!(output.status.success(), "ip {line}: {}", String::from_utf8_lossy(&output.stderr));
}

/// The switch and the hosts.
pub struct Lab {
    dir: tempfile::TempDir,
    tag: String,
    hosts: usize,
}

impl Lab {
    /// Creates fully connected hosts.
    pub fn new(hosts: usize) -> Lab {
        static NEXT_LAB: AtomicU32 = AtomicU32::new(0);
        let tag = format!("bx{}x{}", std::process::id(), NEXT_LAB.fetch_add(1, Ordering::Relaxed));
        let dir = tempfile::Builder::new().prefix("c").tempdir().unwrap();
        let lab = Lab { dir, tag, hosts };
        let hub = lab.hub();
        ip(&format!("netns add {hub}"));
        ip(&format!("-n {hub} link add switch type bridge"));
        ip(&format!("-n {hub} link set switch up"));
        for index in 0..hosts {
            let namespace = lab.namespace(index);
            ip(&format!("netns add {namespace}"));
            ip(&format!("-n {hub} link add port{index} type veth peer name eth0 netns {namespace}"));
            ip(&format!("-n {hub} link set port{index} master switch up"));
            ip(&format!("-n {namespace} address add 10.98.0.{}/24 dev eth0", index + 1));
            ip(&format!("-n {namespace} link set eth0 up"));
            ip(&format!("-n {namespace} link set lo up"));
        }
        lab.heal();
        lab
    }

    fn hub(&self) -> String {
        format!("{}h", self.tag)
    }

    pub fn namespace(&self, index: usize) -> String {
        format!("{}n{index}", self.tag)
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    fn nft(&self, rules: &str) {
        let mut child = Command::new("ip")
            .args(["netns", "exec", &self.hub(), "nft", "-f", "-"])
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.take().unwrap().write_all(rules.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{rules}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Removes all partitions.
    pub fn heal(&self) {
        self.nft("add table bridge lab\ndelete table bridge lab\n");
    }

    /// Drops traffic for each `(from, to)` pair, replacing earlier rules.
    pub fn drop_traffic(&self, pairs: &[(usize, usize)]) {
        let mut rules = String::from(
            "add table bridge lab\ndelete table bridge lab\nadd table bridge lab\n\
             add chain bridge lab carry { type filter hook forward priority 0; }\n",
        );
        for (from, to) in pairs {
            rules.push_str(&format!("add rule bridge lab carry iifname \"port{from}\" oifname \"port{to}\" drop\n"));
        }
        self.nft(&rules);
    }

    /// Drops the TCP packets for a host's peer port. Its own connections keep working.
    pub fn drop_inbound(&self, host: usize) {
        self.drop_traffic(&[]);
        self.nft(&format!("add rule bridge lab carry oifname \"port{host}\" tcp dport 5640 drop\n"));
    }

    /// Moves the address of host `from` to host `to`, which also keeps its own.
    pub fn move_address(&self, from: usize, to: usize) {
        let address = format!("10.98.0.{}/24", from + 1);
        ip(&format!("-n {} address delete {address} dev eth0", self.namespace(from)));
        ip(&format!("-n {} address add {address} dev eth0", self.namespace(to)));
        // Flush stale ARP entries.
        (0..self.hosts).for_each(|index| ip(&format!("-n {} neigh flush all", self.namespace(index))));
    }

    /// Partitions these hosts from all others.
    pub fn partition(&self, isolated: &[usize]) {
        let apart = |a: usize, b: usize| isolated.contains(&a) != isolated.contains(&b);
        let all = (0..self.hosts).flat_map(|a| (0..self.hosts).map(move |b| (a, b)));
        self.drop_traffic(&all.filter(|(a, b)| apart(*a, *b)).collect::<Vec<_>>());
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for index in 0..self.hosts {
            run("ip", &["netns", "delete", &self.namespace(index)]);
        }
        run("ip", &["netns", "delete", &self.hub()]);
    }
}

/// A host's clock offsets.
#[derive(Debug, Clone, Default)]
pub struct ClockOffsets {
    /// A libfaketime file with the wall clock offset in seconds. It may change while the process runs.
    pub wall: Option<PathBuf>,
    /// The offset of the boot and monotonic clocks in seconds, applied with a time namespace.
    pub boot: Option<u64>,
}

impl ClockOffsets {
    /// Adds the wrappers that apply the offsets to the program that follows.
    fn wrap(&self, command: &mut Command) {
        if let Some(seconds) = self.boot {
            command.args([
                "unshare",
                "--time",
                "--boottime",
                &seconds.to_string(),
                "--monotonic",
                &seconds.to_string(),
            ]);
        }
        let Some(file) = &self.wall else { return };
        let found = std::fs::read_dir("/usr/lib").unwrap().flatten();
        let mut found = found.map(|dir| dir.path().join("faketime/libfaketimeMT.so.1"));
        let library = found.find(|file| file.exists()).expect("Debian's package faketime is needed");
        // Preload it for the daemon only: each process that loads it leaves files behind on exec.
        command.arg("env").arg(format!("LD_PRELOAD={}", library.display()));
        command.arg(format!("FAKETIME_TIMESTAMP_FILE={}", file.display()));
        // Fake only the wall clock, and reread the file on every call.
        command.args(["FAKETIME_DONT_FAKE_MONOTONIC=1", "FAKETIME_NO_CACHE=1", "NO_FAKE_STAT=1"]);
    }
}

/// A node on one of the lab's hosts.
pub struct Node {
    pub index: usize,
    /// `qemu`, `simulated` or `none`.
    pub hypervisor: &'static str,
    /// Extra arguments for every start.
    pub flags: Vec<String>,
    pub clocks: ClockOffsets,
    /// The daemon's binary.
    pub program: PathBuf,
    /// The directory of kernel images, if it is not the one with `tiny`.
    pub images: Option<PathBuf>,
    /// A directory that comes first in PATH.
    pub programs: Option<PathBuf>,
    /// That directory is all of PATH.
    pub has_only_those_programs: bool,
    data: PathBuf,
    mount: PathBuf,
    log_file: PathBuf,
    namespace: String,
    process: Option<Child>,
}

impl Node {
    /// A host with no data yet.
    pub fn new(lab: &Lab, index: usize) -> Node {
        let dir = lab.dir().join(NAMES[index]);
        std::fs::create_dir(&dir).unwrap();
        Node {
            index,
            hypervisor: "simulated",
            flags: Vec::new(),
            clocks: ClockOffsets::default(),
            program: env!("CARGO_BIN_EXE_blixard").into(),
            images: None,
            programs: None,
            has_only_those_programs: false,
            data: dir.join("data"),
            mount: dir.join("n"),
            log_file: dir.join("trace"),
            namespace: lab.namespace(index),
            process: None,
        }
    }

    pub fn data(&self) -> &Path {
        &self.data
    }

    pub fn address(&self) -> String {
        format!("10.98.0.{}", self.index + 1)
    }

    /// A `blixard` command that runs on this host.
    pub fn command(&self, arguments: &[&str]) -> Command {
        self.command_of(Path::new(env!("CARGO_BIN_EXE_blixard")), arguments)
    }

    pub fn command_of(&self, program: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.namespace));
        self.clocks.wrap(&mut command);
        command.arg(program);
        if let Some(dir) = &self.programs {
            let others = if self.has_only_those_programs { String::new() } else { std::env::var("PATH").unwrap() };
            command.env("PATH", format!("{}:{others}", dir.display()).trim_end_matches(':'));
        }
        command.args(arguments).stdin(Stdio::null());
        command.env("BLIXARD", format!("unix!{}/sock", self.data.display())).env("BLIXARD_DATA", &self.data);
        command
    }

    /// Runs a CLI command that must succeed, and returns its stdout.
    pub fn blixard(&self, arguments: &[&str]) -> String {
        let output = self.command(arguments).output().unwrap();
        let text_read = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{arguments:?}: {text_read}\nlog:\n{}", self.log_text());
        String::from_utf8(output.stdout).unwrap()
    }

    fn serve(&self, arguments: &[&str]) -> Command {
        let images = self.images.clone().unwrap_or_else(crate::support::images::images);
        let mut command = self.command_of(
            &self.program,
            &["serve", "--hypervisor", self.hypervisor, "--images", images.to_str().unwrap()],
        );
        command.args(["--data", self.data.to_str().unwrap(), "--mount", self.mount.to_str().unwrap()]);
        // A test may give its nodes other certificate authorities.
        let roots = self.data.ancestors().nth(2).map(|lab| lab.join("roots.pem")).filter(|roots| roots.exists());
        command.envs(roots.map(|roots| ("SSL_CERT_FILE", roots)));
        command.args(&self.flags).args(arguments);
        command
    }

    /// Starts the daemon and waits until its tree is mounted.
    pub fn start(&mut self, arguments: &[&str]) {
        self.spawn(arguments);
        self.await_ready();
    }

    /// Starts the daemon without waiting.
    pub fn spawn(&mut self, arguments: &[&str]) {
        assert!(self.process.is_none());
        image_hashes::reuse(&self.data);
        let log_file = std::fs::File::options().create(true).append(true).open(&self.log_file).unwrap();
        self.process = Some(self.serve(arguments).stdout(Stdio::piped()).stderr(log_file).spawn().unwrap());
    }

    /// Waits for the daemon's ready line.
    pub fn await_ready(&mut self) {
        let output = self.process.as_mut().unwrap().stdout.take().unwrap();
        let mut text_read = String::new();
        BufReader::new(output).read_line(&mut text_read).unwrap();
        if !text_read.starts_with("ready") {
            let exit = self.process.as_mut().unwrap().try_wait();
            panic!("{} did not start ({text_read:?}, {exit:?}); log:\n{}", NAMES[self.index], self.log_text());
        }
        image_hashes::keep(&self.data);
    }

    /// Runs a daemon that must fail to start, and returns its stderr.
    pub fn start_error(&self, arguments: &[&str]) -> String {
        let output = self.serve(arguments).output().unwrap();
        assert!(!output.status.success(), "the daemon should have failed to start");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Sends SIGKILL and unmounts the dead mount, as the next start would.
    pub fn kill(&mut self) {
        let mut child = self.process.take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        if self.clocks.wall.is_some() {
            // A killed process leaves libfaketime's shared memory behind.
            let left = ["faketime_shm", "sem.faketime_sem"].map(|name| format!("/dev/shm/{name}_{}", child.id()));
            left.into_iter().for_each(|file| drop(std::fs::remove_file(file)));
        }
        run("umount", &["-l", self.mount.to_str().unwrap()]);
    }

    /// Sends SIGTERM and asserts a clean exit.
    pub fn stop(&mut self) {
        let mut child = self.process.take().unwrap();
        kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
        let status = child.wait().unwrap();
        assert!(status.success(), "{}: {status}; log:\n{}", NAMES[self.index], self.log_text());
    }

    /// Waits for the daemon to exit by itself, and returns its log.
    pub fn await_exit(&mut self) -> String {
        let mut child = self.process.take().unwrap();
        wait_for("the daemon to exit", || child.try_wait().unwrap().is_some());
        self.log_text()
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().unwrap().id()
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_raw(self.pid() as i32).unwrap(), signal).unwrap();
    }

    pub fn log_text(&self) -> String {
        std::fs::read_to_string(&self.log_file).unwrap_or_default()
    }

    /// The path of a tree file under the mount point.
    pub fn path(&self, path: &str) -> PathBuf {
        self.mount.join(path)
    }

    /// Syncs, then waits for a VM to settle and returns its state.
    pub fn settled_state(&self, id: &str) -> String {
        self.read("sync");
        self.read(&format!("vms/{id}/wait")).trim().to_owned()
    }

    pub fn try_read(&self, path: &str) -> Result<String, String> {
        std::fs::read_to_string(self.mount.join(path)).map_err(|error| error.to_string())
    }

    pub fn read(&self, path: &str) -> String {
        let read = self.try_read(path);
        read.unwrap_or_else(|e| panic!("{}: {path}: {e}; log:\n{}", NAMES[self.index], self.log_text()))
    }

    /// Writes to a tree file in one write(2). A file of lines gets a last newline.
    pub fn write(&self, path: &str, text: &str) -> std::io::Result<()> {
        let text = crate::support::as_written(path, text);
        let mut file =
            std::fs::File::options().write(true).append(path.ends_with("/in")).open(self.mount.join(path))?;
        assert_eq!(file.write(&text)?, text.len());
        Ok(())
    }

    /// Whether the cluster accepts a write through this node. EEXIST counts, since an earlier unanswered attempt may
    /// have created the user.
    pub fn accepts_write(&self, name: &str) -> bool {
        let refused = self.write("users/new", &format!("name={name}\n")).err();
        refused.is_none_or(|error| error.kind() == std::io::ErrorKind::AlreadyExists)
    }

    /// Writes a request to a streaming file and returns the first chunk of the response.
    pub fn request(&self, path: &str, text: &str) -> String {
        let mut file = std::fs::File::options().read(true).write(true).open(self.mount.join(path)).unwrap();
        file.write_all(text.as_bytes()).unwrap();
        let mut part = vec![0; 256];
        let count = file.read(&mut part).unwrap();
        String::from_utf8_lossy(&part[..count]).into_owned()
    }

    /// Writes to a clone file and returns the response.
    pub fn new_object(&self, path: &str, line: &str) -> std::io::Result<String> {
        let mut file = std::fs::File::options().read(true).write(true).open(self.mount.join(path))?;
        file.write_all(format!("{line}\n").as_bytes())?;
        let mut answer = String::new();
        file.read_to_string(&mut answer)?;
        Ok(answer.trim().to_owned())
    }

    /// Types a line at a console and reads until `until` appears.
    pub fn type_at_console(&self, path: &str, text: &str, until: &str) {
        let (sender, receiver) = std::sync::mpsc::channel();
        let (path, wanted) = (self.mount.join(path), until.to_owned());
        let mut file = std::fs::File::options().read(true).write(true).open(path).unwrap();
        file.write_all(text.as_bytes()).unwrap();
        std::thread::spawn(move || {
            let mut text_read = String::new();
            let mut part = vec![0; 4096];
            while !text_read.contains(&wanted) {
                match file.read(&mut part) {
                    Ok(count) if count > 0 => text_read.push_str(&String::from_utf8_lossy(&part[..count])),
                    other => return sender.send(Err(format!("{other:?} after {text_read:?}"))),
                }
            }
            sender.send(Ok(()))
        });
        receiver.recv_timeout(TEST_TIMEOUT).unwrap().unwrap();
    }

    /// Looks up a key in a `key value` file.
    pub fn value(&self, path: &str, key: &str) -> Option<String> {
        let text = self.try_read(path).ok()?;
        text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ').map(|value| value.trim().to_owned()))
    }

    pub fn token(&self, role: &str) -> String {
        self.blixard(&["cluster", "invite", "--role", role]).trim().to_owned()
    }

    /// Joins as a voter, with a token from `inviter`.
    pub fn join(&mut self, inviter: &Node) {
        self.join_as(inviter, "voter");
    }

    pub fn join_as(&mut self, inviter: &Node, role: &str) {
        let (token, address) = (inviter.token(role), self.address());
        // For the cache of image hashes.
        std::fs::create_dir_all(&self.data).unwrap();
        self.start(&["--name", NAMES[self.index], "--join", &token, "--advertise", &address]);
    }

    /// Bootstraps the cluster `lab` here and starts the daemon.
    pub fn bootstrap(&mut self) {
        self.bootstrap_with(Path::new(env!("CARGO_BIN_EXE_blixard")));
    }

    /// Like `bootstrap`, with the `cluster init` of another release.
    pub fn bootstrap_with(&mut self, program: &Path) {
        let init = ["cluster", "init", "lab", "--node", NAMES[self.index], "--advertise", &self.address()];
        let output = self.command_of(program, &init).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        self.start(&[]);
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("log of {}:\n{}", NAMES[self.index], self.log_text());
        }
        if self.process.is_some() {
            // The daemon may be frozen.
            self.signal(Signal::CONT);
            self.kill();
        }
        crate::support::leftovers::remove_network(&self.data);
        // The fence deadline file is on a tmpfs, outside the data directory.
        if let Ok(file) = std::fs::read_link(self.data.join("deadline")) {
            let _ = std::fs::remove_file(file);
        }
    }
}

/// Forms a cluster of `count` voters with the simulated hypervisor.
pub fn cluster(lab: &Lab, count: usize) -> Vec<Node> {
    cluster_with_hypervisor("simulated", lab, count)
}

/// Like `cluster`, with the given hypervisor.
pub fn cluster_with_hypervisor(hypervisor: &'static str, lab: &Lab, count: usize) -> Vec<Node> {
    form_cluster(new_nodes(hypervisor, lab, count))
}

/// Like `cluster_with_hypervisor`, with a configuration file.
pub fn cluster_with_config(config: &str, hypervisor: &'static str, lab: &Lab, count: usize) -> Vec<Node> {
    let file = lab.dir().join("config.toml");
    std::fs::write(&file, config).unwrap();
    let mut nodes = new_nodes(hypervisor, lab, count);
    nodes.iter_mut().for_each(|node| node.flags = vec!["--config".to_owned(), file.to_str().unwrap().to_owned()]);
    form_cluster(nodes)
}

pub fn new_nodes(hypervisor: &'static str, lab: &Lab, count: usize) -> Vec<Node> {
    let mut nodes: Vec<Node> = (0..count).map(|index| Node::new(lab, index)).collect();
    nodes.iter_mut().for_each(|node| node.hypervisor = hypervisor);
    nodes
}

/// Forms a cluster in which all these nodes are voters.
pub fn form_cluster(mut nodes: Vec<Node>) -> Vec<Node> {
    nodes[0].bootstrap();
    for index in 1..nodes.len() {
        let (before, rest) = nodes.split_at_mut(index);
        rest[0].join(&before[0]);
    }
    await_voters(&nodes, nodes.len());
    nodes
}

/// Waits until the Raft leader reports `count` voters.
pub fn await_voters(nodes: &[Node], count: usize) {
    wait_for("the voters", || {
        nodes.iter().any(|node| node.value("status", "raft-voters").is_some_and(|voters| voters == count.to_string()))
    });
}

/// The index of the leader.
pub fn leader(nodes: &[Node]) -> usize {
    wait_for_some("a leader", || {
        nodes.iter().filter(|node| node.process.is_some()).find_map(|node| {
            let is_leader = node.value(&format!("nodes/{}/status", NAMES[node.index]), "raft-role")? == "leader";
            is_leader.then_some(node.index)
        })
    })
}

/// Waits until all running nodes have the same sequence number and state hash.
pub fn await_convergence(nodes: &[Node]) {
    let position = |node: &Node| {
        let status = node.try_read("status").ok()?;
        let field = |key: &str| status.lines().find_map(|line| line.strip_prefix(key)).map(str::to_owned);
        Some((field("seq ")?, field("state-hash ")?))
    };
    let positions = || nodes.iter().filter(|node| node.process.is_some()).map(position).collect::<Vec<_>>();
    wait_for(Lazy(|| format!("the nodes to converge: {:?}", positions())), || {
        let positions = positions();
        positions.iter().all(|position| position.is_some() && *position == positions[0])
    });
}
