//! The baseline: QEMU driven by QMP, with the same disk, mirror and limits as Blixard's, over direct TCP without TLS.

use crate::lab::Lab;
use crate::{DISK_MIB, MEMORY_MIB};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

const MEMORY_PORT: &str = "4444";
const NBD_PORT: &str = "10809";

/// A QEMU on one of the lab's hosts. Dropping it kills it.
pub struct Qemu {
    process: Child,
    monitor: BufReader<UnixStream>,
    /// The events that no wait has consumed.
    events: Vec<Value>,
    address: String,
    _directory: tempfile::TempDir,
}

/// The console output of the QEMU that last ran on this host.
pub fn console_log(lab: &Lab, host: usize) -> PathBuf {
    lab.dir().join(format!("console{host}"))
}

impl Qemu {
    pub fn start(lab: &Lab, host: usize, kvm: bool, extra: &[&str]) -> Qemu {
        let directory = tempfile::tempdir_in(lab.dir()).unwrap();
        let mut create = Command::new("qemu-img");
        create.args(["create", "-q", "-f", "qcow2", "disk", &format!("{DISK_MIB}M")]).current_dir(directory.path());
        assert!(create.status().unwrap().success());
        let listener = UnixListener::bind(directory.path().join("qmp")).unwrap();
        let tiny = std::fs::canonicalize(crate::support::images::images()).unwrap().join("tiny");
        let processor = if kvm { "-accel kvm -cpu host" } else { "-accel tcg,thread=multi,tb-size=128 -cpu max" };
        // Without the 8 KiB, an older emulator loses dirty pages. Without its port, the guest agent keeps restarting.
        let line = format!(
            "--net=/run/netns/{} qemu-system-x86_64 {processor} -nodefaults -no-user-config -display none \
             -machine q35,smm=off,sata=off -m {}K -serial stdio -qmp unix:qmp \
             -blockdev qcow2,node-name=disk,file.driver=file,file.filename=disk,file.cache.direct=on,file.aio=io_uring \
             -device virtio-blk-pci,drive=disk -device virtio-balloon-pci,free-page-reporting=on \
             -chardev null,id=agent -device virtio-serial-pci \
             -device virtserialport,chardev=agent,name=org.blixard.agent.0",
            lab.namespace(host),
            MEMORY_MIB * 1024 + 8,
        );
        let mut command = Command::new("nsenter");
        command.args(line.split(' ')).args(extra).current_dir(directory.path());
        command.arg("-kernel").arg(tiny.join("kernel")).arg("-initrd").arg(tiny.join("initrd"));
        command.args(["-append", "console=ttyS0 quiet mitigations=off cryptomgr.notests no_timer_check"]);
        let log = std::fs::File::create(console_log(lab, host)).unwrap();
        let mut qemu = Qemu {
            process: command.stdin(Stdio::piped()).stdout(log).spawn().unwrap(),
            monitor: BufReader::new(listener.accept().unwrap().0),
            events: Vec::new(),
            address: format!("10.98.0.{}", host + 1),
            _directory: directory,
        };
        qemu.execute("qmp_capabilities", json!({}));
        let names = ["events", "auto-converge", "pause-before-switchover"];
        let capabilities = names.map(|name| json!({"capability": name, "state": true}));
        qemu.execute("migrate-set-capabilities", json!({"capabilities": capabilities}));
        qemu.execute("migrate-set-parameters", json!({"max-bandwidth": 1_u64 << 40, "downtime-limit": 50}));
        qemu
    }

    pub fn type_text(&mut self, text: &str) {
        self.process.stdin.as_mut().unwrap().write_all(text.as_bytes()).unwrap();
    }

    /// Returns when the target has resumed the guest.
    pub fn migrate_to(&mut self, target: &mut Qemu) {
        let (host, uri) = (target.address.clone(), format!("tcp:{}:{MEMORY_PORT}", target.address));
        target.execute("nbd-server-start", json!({"addr": {"type": "inet", "data": {"host": host, "port": NBD_PORT}}}));
        target.execute("block-export-add", json!({"type": "nbd", "id": "disk", "node-name": "disk", "writable": true}));
        target.execute("migrate-incoming", json!({"uri": uri}));
        let server = json!({"type": "inet", "host": host, "port": NBD_PORT});
        self.execute("blockdev-add", json!({"driver": "nbd", "node-name": "copy", "server": server, "export": "disk"}));
        let mirror =
            json!({"job-id": "m", "device": "disk", "target": "copy", "sync": "top", "copy-mode": "write-blocking"});
        self.execute("blockdev-mirror", mirror);
        self.wait_for_status("ready");
        self.execute("migrate", json!({"uri": uri}));
        self.wait_for_status("pre-switchover");
        self.execute("block-job-cancel", json!({"device": "m"}));
        self.wait_for_status("null");
        self.execute("blockdev-del", json!({"node-name": "copy"}));
        self.execute("migrate-continue", json!({"state": "pre-switchover"}));
        target.wait_for_status("completed");
        target.execute("nbd-server-stop", json!({}));
        target.execute("cont", json!({}));
    }

    fn execute(&mut self, command: &str, arguments: Value) {
        let line = format!("{}\n", json!({"execute": command, "arguments": arguments}));
        self.monitor.get_mut().write_all(line.as_bytes()).unwrap();
        loop {
            match self.read() {
                response if response.get("return").is_some() => return,
                event => self.events.push(event),
            }
        }
    }

    /// Waits until the mirror or the migration reports this status.
    fn wait_for_status(&mut self, status: &str) {
        while self.events.pop().unwrap_or_else(|| self.read())["data"]["status"] != status {}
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
