//! A `tiny` guest in a node or in plain QEMU, driven through its console.

use super::Node;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// The longest wait for output from plain QEMU's guest, which can hang under disk load.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(180);

/// The serial console of a guest that runs `tiny`.
pub struct Console {
    input: Box<dyn Write>,
    output: BufReader<Box<dyn Read>>,
}

impl Console {
    fn new(input: impl Write + 'static, output: impl Read + 'static) -> Console {
        Console { input: Box::new(input), output: BufReader::new(Box::new(output)) }
    }

    /// Returns the rest of the first line that contains `marker`.
    fn read_until(&mut self, marker: &str) -> String {
        let rest = |line: Vec<u8>| Some(String::from_utf8_lossy(&line).split_once(marker)?.1.trim().to_owned());
        let mut lines = (&mut self.output).split(b'\n').map(|line| line.expect("the guest does not answer"));
        lines.find_map(rest).expect("the console closed")
    }

    /// Types a line, and returns the number that the guest prints after `reply `.
    pub fn request(&mut self, line: &str) -> f64 {
        self.input.write_all(format!("{line}\n").as_bytes()).unwrap();
        self.read_until("reply ").parse().unwrap()
    }
}

/// Plain QEMU with the same kernel and kind of disk. Dropping it kills it.
pub struct Qemu {
    _process: KillOnDrop,
    monitor: BufReader<UnixStream>,
    _directory: tempfile::TempDir,
}

impl Qemu {
    /// `drive` has the arguments that attach the file `disk`.
    pub fn start(kvm: bool, size: &str, drive: &str) -> (Qemu, Console) {
        let directory = tempfile::tempdir().unwrap();
        let mut create = Command::new("qemu-img");
        create.args(["create", "-q", "-f", "qcow2", "disk", size]).current_dir(directory.path());
        assert!(create.status().unwrap().success());
        let listener = UnixListener::bind(directory.path().join("qmp")).unwrap();
        let tiny = std::fs::canonicalize(std::env::var("BLIXARD_IMAGES").unwrap()).unwrap().join("tiny");
        let processor = if kvm { "-accel kvm -cpu host" } else { "-accel tcg,thread=multi,tb-size=128 -cpu max" };
        // Without its port, the guest agent would restart every second.
        let rest = "-nodefaults -no-user-config -display none -machine q35 -m 128M -serial stdio -qmp unix:qmp \
            -chardev null,id=agent -device virtio-serial-pci \
            -device virtserialport,chardev=agent,name=org.blixard.agent.0";
        let mut command = Command::new("qemu-system-x86_64");
        command.args(processor.split(' ')).args(rest.split(' ')).args(drive.split(' ')).current_dir(directory.path());
        command.arg("-kernel").arg(tiny.join("kernel")).arg("-initrd").arg(tiny.join("initrd"));
        command.args(["-append", "console=ttyS0 quiet mitigations=off cryptomgr.notests rcupdate.rcu_expedited=1"]);
        let (output, qemu_output) = UnixStream::pair().unwrap();
        output.set_read_timeout(Some(SILENCE_TIMEOUT)).unwrap();
        let mut process = KillOnDrop(command.stdin(Stdio::piped()).stdout(OwnedFd::from(qemu_output)).spawn().unwrap());
        // `command` holds QEMU's end of the socket open, so the console would not close when QEMU exits.
        drop(command);
        let mut console = Console::new(process.0.stdin.take().unwrap(), output);
        console.read_until("blixard: ready");
        let monitor = BufReader::new(listener.accept().unwrap().0);
        let mut qemu = Qemu { _process: process, monitor, _directory: directory };
        qemu.execute("qmp_capabilities", serde_json::json!({}));
        (qemu, console)
    }

    fn execute(&mut self, command: &str, arguments: serde_json::Value) {
        writeln!(self.monitor.get_mut(), "{}", serde_json::json!({"execute": command, "arguments": arguments}))
            .unwrap();
        let is_reply = |line: &String| line.starts_with("{\"return\"") || line.starts_with("{\"error\"");
        let reply = (&mut self.monitor).lines().map(Result::unwrap).find(is_reply).unwrap();
        assert!(reply.starts_with("{\"return\""), "{command}: {reply}");
    }

    pub fn snapshot(&mut self, name: &str) {
        self.execute("blockdev-snapshot-sync", serde_json::json!({"device": "disk", "snapshot-file": name}));
    }
}

/// Uses SIGKILL, because a hung QEMU may not handle SIGTERM.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub fn start_vm(node: &Node, size: &str) -> Console {
    node.new_vms(&format!("name=web image=tiny memory=128M disk={size}\n"));
    node.write("vms/web/ctl", "start\n");
    assert_eq!(node.read("vms/web/ready"), "ready\n");
    let console = File::options().read(true).write(true).open(node.at("vms/web/console")).unwrap();
    Console::new(console.try_clone().unwrap(), console)
}
