//! The baseline: QEMU driven by QMP, with the same disk, mirror and limits as Blixard's, over direct TCP without TLS.

use crate::qemu::{Machine, Qemu};
use crate::{DISK_MIB, MEMORY_MIB, Timing, WORKLOAD, measure};
use serde_json::json;

const MEMORY_PORT: &str = "4444";
const NBD_PORT: &str = "10809";

/// A machine without a network card.
pub fn few_devices(namespace: &str, kvm: bool) -> Machine {
    let tiny = std::fs::canonicalize(crate::support::images::images()).unwrap().join("tiny");
    let processor = if kvm { "-accel kvm -cpu host" } else { "-accel tcg,thread=multi,tb-size=128 -cpu max" };
    // Without the 8 KiB, an older emulator loses dirty pages. Without its port, the guest agent keeps restarting.
    let line = format!(
        "{processor} -nodefaults -no-user-config -display none -machine q35,smm=off,sata=off -m {}K \
         -blockdev qcow2,node-name=disk,file.driver=file,file.filename=disk.qcow2,\
         file.cache.direct=on,file.aio=io_uring \
         -device virtio-blk-pci,drive=disk -device virtio-balloon-pci,free-page-reporting=on \
         -chardev null,id=agent -device virtio-serial-pci \
         -device virtserialport,chardev=agent,name=org.blixard.agent.0",
        MEMORY_MIB * 1024 + 8,
    );
    let (kernel, initrd) = (tiny.join("kernel"), tiny.join("initrd"));
    let mut arguments = Vec::from_iter(line.split(' '));
    arguments.extend(["-kernel", kernel.to_str().unwrap(), "-initrd", initrd.to_str().unwrap()]);
    arguments.extend(["-append", "console=ttyS0 quiet mitigations=off cryptomgr.notests no_timer_check"]);
    Machine::new(&arguments, Some(namespace))
}

/// A guest that moves between the lab's two hosts.
pub struct Plain {
    qemu: Qemu,
    machines: [Machine; 2],
}

impl Plain {
    /// Boots the guest on this host, and starts the workload.
    pub fn start(machines: [Machine; 2], host: usize) -> Plain {
        let machine = &machines[host];
        let qemu = start(machine, &[]);
        machine.await_output("blixard: ready");
        machine.type_text(WORKLOAD);
        machine.await_output("filled-42");
        Plain { qemu, machines }
    }

    pub fn migrate(&mut self, from: usize, to: usize) -> Timing {
        let mut target = None;
        let (source_log, target_log) = (self.machines[from].console_log(), self.machines[to].console_log());
        let timing = measure(&source_log, &target_log, || {
            let target = target.insert(start(&self.machines[to], &["-S", "-incoming", "defer"]));
            send(&mut self.qemu, target, &format!("10.98.0.{}", to + 1));
        });
        self.qemu = target.unwrap();
        std::fs::remove_file(source_log).unwrap();
        timing
    }
}

fn start(machine: &Machine, more: &[&str]) -> Qemu {
    machine.create_disk(&format!("{DISK_MIB}M"));
    let mut qemu = machine.start(more);
    qemu.enable(&["auto-converge", "pause-before-switchover"]);
    qemu.execute("migrate-set-parameters", json!({"max-bandwidth": 1_u64 << 40, "downtime-limit": 50}));
    qemu
}

/// Returns when the target has resumed the guest.
fn send(source: &mut Qemu, target: &mut Qemu, host: &str) {
    let uri = format!("tcp:{host}:{MEMORY_PORT}");
    target.execute("nbd-server-start", json!({"addr": {"type": "inet", "data": {"host": host, "port": NBD_PORT}}}));
    target.execute("block-export-add", json!({"type": "nbd", "id": "disk", "node-name": "disk", "writable": true}));
    target.execute("migrate-incoming", json!({"uri": uri}));
    let server = json!({"type": "inet", "host": host, "port": NBD_PORT});
    source.execute("blockdev-add", json!({"driver": "nbd", "node-name": "copy", "server": server, "export": "disk"}));
    let mirror =
        json!({"job-id": "m", "device": "disk", "target": "copy", "sync": "top", "copy-mode": "write-blocking"});
    source.execute("blockdev-mirror", mirror);
    source.wait_for_status("ready");
    source.execute("migrate", json!({"uri": uri}));
    source.wait_for_status("pre-switchover");
    source.execute("block-job-cancel", json!({"device": "m"}));
    source.wait_for_status("null");
    source.execute("blockdev-del", json!({"node-name": "copy"}));
    source.execute("migrate-continue", json!({"state": "pre-switchover"}));
    target.wait_for_status("completed");
    target.execute("nbd-server-stop", json!({}));
    target.execute("cont", json!({}));
}
