//! Plain QEMU, driven by QMP. It can have exactly the devices of one of a node's VMs.

use blixard::guest::client::GuestClient;
use blixard::guest::script;
use rustix::fs::{CWD, Mode, mkfifoat};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{BufRead, BufReader, IoSlice, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

const MONITOR: &str = "socket,id=monitor,fd=0";
const CHANNEL: &str = "socket,id=channel,path=channel,server=on,wait=off";
const TAP: &str = "plain0";
/// The longest wait for QEMU or its guest.
const TIMEOUT: Duration = Duration::from_secs(180);

/// The arguments, files and tap of a QEMU. One process at a time can use them.
pub struct Machine {
    arguments: Vec<String>,
    directory: tempfile::TempDir,
    namespace: Option<String>,
    has_tap: bool,
}

impl Machine {
    /// The monitor and the console are added to the arguments.
    pub fn new(arguments: &[&str], namespace: Option<&str>) -> Machine {
        let mut machine = Machine::empty(namespace);
        let console = ["-chardev", "pipe,id=console,path=console", "-serial", "chardev:console"];
        let monitor = ["-chardev", MONITOR, "-qmp", "chardev:monitor"];
        machine.arguments = [arguments, &console, &monitor].concat().into_iter().map(str::to_owned).collect();
        machine
    }

    /// Copies the command line of a VM that has booted and has no snapshot. The copy has its own files and tap, and no
    /// sandbox, cgroup or firewall. `read_only` has the files that the node has passed with `-add-fd`.
    pub fn like(pid: u32, read_only: &[PathBuf], namespace: Option<&str>) -> Machine {
        let mut machine = Machine::empty(namespace);
        let line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap();
        let mut words = line.split_terminator('\0').skip(1);
        let mut read_only = read_only.iter();
        while let Some(word) = words.next() {
            match word {
                "-name" | "-sandbox" => drop(words.next()),
                "-add-fd" => {
                    let (_, set) = words.next().unwrap().split_once("set=").unwrap();
                    std::fs::copy(read_only.next().unwrap(), machine.file(&format!("file-{set}"))).unwrap();
                }
                _ => {
                    let word = machine.replace_resource(pid, word);
                    machine.arguments.push(word);
                }
            }
        }
        machine
    }

    fn empty(namespace: Option<&str>) -> Machine {
        let directory = tempfile::tempdir().unwrap();
        mkfifoat(CWD, directory.path().join("console.in"), Mode::RUSR | Mode::WUSR).unwrap();
        Machine { arguments: Vec::new(), directory, namespace: namespace.map(str::to_owned), has_tap: false }
    }

    /// Makes an argument refer to this machine's own file, socket or tap.
    fn replace_resource(&mut self, pid: u32, word: &str) -> String {
        if let Some(fd) = word.strip_prefix("/proc/self/fd/") {
            let name = format!("file-{fd}");
            std::fs::copy(format!("/proc/{pid}/fd/{fd}"), self.file(&name)).unwrap();
            return name;
        }
        if word.starts_with("socket,id=monitor,") {
            return MONITOR.to_owned();
        }
        if word.starts_with("socket,id=channel,") {
            return CHANNEL.to_owned();
        }
        if let Some(tap) = word.split(',').find_map(|option| option.strip_prefix("ifname=")) {
            self.ip(&["tuntap", "add", TAP, "mode", "tap"]);
            self.ip(&["link", "set", TAP, "up"]);
            self.has_tap = true;
            return word.replace(tap, TAP);
        }
        word.replace("/dev/fdset/", "file-")
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(if self.namespace.is_some() { "nsenter" } else { program });
        if let Some(namespace) = &self.namespace {
            command.arg(format!("--net=/run/netns/{namespace}")).arg(program);
        }
        command.current_dir(self.directory.path());
        command
    }

    fn ip(&self, arguments: &[&str]) {
        assert!(self.command("ip").args(arguments).status().unwrap().success());
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Replaces `disk.qcow2` with an empty disk.
    pub fn create_disk(&self, size: &str) {
        let mut create = self.command("qemu-img");
        assert!(create.args(["create", "-q", "-f", "qcow2", "disk.qcow2", size]).status().unwrap().success());
    }

    pub fn memory_bytes(&self) -> u64 {
        let size = self.arguments.iter().skip_while(|word| *word != "-m").nth(1).unwrap();
        let (number, unit) = size.split_at(size.len() - 1);
        number.parse::<u64>().unwrap() << if unit == "K" { 10 } else { 20 }
    }

    /// The output of the latest process.
    pub fn console_log(&self) -> PathBuf {
        self.file("console.out")
    }

    pub fn type_text(&self, text: &str) {
        std::fs::write(self.file("console.in"), text).unwrap();
    }

    pub fn await_output(&self, text: &str) {
        let start = std::time::Instant::now();
        while !String::from_utf8_lossy(&std::fs::read(self.console_log()).unwrap()).contains(text) {
            assert!(start.elapsed() < TIMEOUT, "plain QEMU's guest did not print '{text}'");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Returns without waiting for the monitor.
    pub fn spawn(&self, more: &[&str]) -> Qemu {
        File::create(self.console_log()).unwrap();
        let (monitor, other_end) = UnixStream::pair().unwrap();
        monitor.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut command = self.command("qemu-system-x86_64");
        let process = command.args(&self.arguments).args(more).stdin(OwnedFd::from(other_end)).spawn().unwrap();
        Qemu { process, monitor: BufReader::new(monitor), events: Vec::new() }
    }

    /// Returns when the monitor is ready for a migration.
    pub fn start(&self, more: &[&str]) -> Qemu {
        let mut qemu = self.spawn(more);
        qemu.execute("qmp_capabilities", json!({}));
        qemu.enable(&["events"]);
        qemu
    }

    /// Waits for the guest's agent. `resumes` is true for a guest that was loaded.
    pub async fn agent(&self, resumes: bool) -> GuestClient {
        let channel = tokio::net::UnixStream::connect(self.file("channel")).await.unwrap();
        tokio::time::timeout(TIMEOUT, GuestClient::connect(channel, resumes)).await.unwrap().unwrap()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if self.has_tap {
            let _ = self.command("ip").args(["link", "delete", TAP]).status();
        }
    }
}

/// Runs a command in a guest. It must succeed.
pub async fn run(guest: &GuestClient, argv: &[&str]) {
    script::run(guest, argv, "", TIMEOUT).await.unwrap();
}

/// A process. Dropping it kills it.
pub struct Qemu {
    process: Child,
    monitor: BufReader<UnixStream>,
    /// The events that no wait has consumed.
    events: Vec<Value>,
}

impl Qemu {
    pub fn execute(&mut self, command: &str, arguments: Value) {
        let line = format!("{}\n", json!({"execute": command, "arguments": arguments}));
        self.monitor.get_mut().write_all(line.as_bytes()).unwrap();
        self.await_response();
    }

    pub fn enable(&mut self, capabilities: &[&str]) {
        let list = Vec::from_iter(capabilities.iter().map(|name| json!({"capability": name, "state": true})));
        self.execute("migrate-set-capabilities", json!({"capabilities": list}));
    }

    /// Waits until a block job or the migration reports this status.
    pub fn wait_for_status(&mut self, status: &str) {
        while self.events.pop().unwrap_or_else(|| self.read())["data"]["status"] != status {}
    }

    /// Stops the guest, and has QEMU itself write it to the file.
    pub fn save(&mut self, file: &File) {
        self.pass(file);
        self.save_to("fd:file");
    }

    /// Stops the guest, and writes it to the file through `cat`.
    pub fn save_through_cat(&mut self, path: &Path) {
        self.save_to(&format!("exec:cat >{}", path.display()));
    }

    fn save_to(&mut self, uri: &str) {
        self.execute("migrate-set-parameters", json!({"max-bandwidth": 1_u64 << 40}));
        self.execute("stop", json!({}));
        self.execute("migrate", json!({"uri": uri}));
        self.wait_for_status("completed");
    }

    /// Has a process with `-incoming defer` read its guest from the file, and run it.
    pub fn load(&mut self, file: &File) {
        self.pass(file);
        self.execute("migrate-incoming", json!({"uri": "fd:file"}));
        self.wait_for_status("completed");
        self.execute("cont", json!({}));
    }

    fn pass(&mut self, file: &File) {
        let line = format!("{}\n", json!({"execute": "getfd", "arguments": {"fdname": "file"}}));
        let descriptors = [file.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        ancillary.push(SendAncillaryMessage::ScmRights(&descriptors));
        sendmsg(self.monitor.get_ref(), &[IoSlice::new(line.as_bytes())], &mut ancillary, SendFlags::empty()).unwrap();
        self.await_response();
    }

    fn await_response(&mut self) {
        loop {
            match self.read() {
                response if response.get("return").is_some() => return,
                event => self.events.push(event),
            }
        }
    }

    fn read(&mut self) -> Value {
        let line = (&mut self.monitor).lines().next().expect("QEMU exited").unwrap();
        assert!(!line.contains("\"error\"") && !line.contains("\"failed\""), "{line}");
        serde_json::from_str(&line).unwrap()
    }
}

impl Drop for Qemu {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
