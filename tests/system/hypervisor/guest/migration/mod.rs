//! Live migration between two QEMU processes.

mod soak;

use super::firmware::{self, Firmware, expect_output};
use super::*;
use crate::hypervisor::migration::{channels, check_switch_over, migrate};
use crate::support::boot_counter;
use blixard::engine::hypervisor::{
    CpuSpec, Devices, FirmwareBoot, ImageFormat, LayerMerge, MergeDirection, TransferProgress,
};
use tokio::sync::Notify;

/// In bytes a second. A Linux guest needs about a minute at this rate.
const SLOW: Option<u64> = Some(1 << 20);

async fn probed_qemu() -> Qemu {
    let qemu = qemu();
    qemu.probe(None).await;
    qemu
}

/// Runs a script on the host, in the directory of the VM's disks.
fn host_sh(machine: &LaunchSpec, script: &str) {
    let dir = machine.run_dir.parent().unwrap();
    let output = std::process::Command::new("sh").args(["-ec", script]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// Assembles a boot sector into the file `raw`.
fn assemble(machine: &LaunchSpec, source: &str) -> PathBuf {
    std::fs::write(machine.run_dir.with_file_name("boot.s"), source).unwrap();
    host_sh(machine, "as --32 -o boot.o boot.s; ld -m elf_i386 -Ttext 0x7c00 -e 0x7c00 --oformat binary -o raw boot.o");
    machine.run_dir.with_file_name("raw")
}

/// Creates an empty layer over the file `base`, which the VM's user can write.
fn overlay(machine: &LaunchSpec, name: &str, size: &str) -> PathBuf {
    host_sh(machine, &format!("qemu-img create -f qcow2 -b base -F qcow2 {name} {size}; chmod 666 {name} base"));
    machine.run_dir.with_file_name(name)
}

/// Launches a target whose active layer is the new file `copyNUMBER`.
async fn launch_target(
    fixture: &Fixture,
    qemu: &Qemu,
    machine: &LaunchSpec,
    number: u64,
    size: &str,
) -> (LaunchSpec, Arc<dyn Instance>) {
    let (disk, run_dir) = (overlay(machine, &format!("copy{number}"), size), fixture.machine(number).run_dir);
    let incoming = LaunchSpec { is_incoming: true, devices: with_disk(machine, disk), run_dir, ..machine.clone() };
    let instance = fixture.launch(qemu, &incoming).await.unwrap();
    (incoming, instance)
}

/// Boots `tiny` with an 8 MiB disk, whose frozen layer has no zeros.
async fn launch_linux(fixture: &Fixture, qemu: &Qemu) -> (LaunchSpec, Arc<dyn Instance>) {
    let machine = fixture.machine(1);
    host_sh(&machine, "qemu-img create -f qcow2 base 8M; qemu-io -c 'write -P 7 0 8M' base");
    let frozen = vec![machine.run_dir.with_file_name("base")];
    let disk = Some(Qcow2Chain { active: overlay(&machine, "active", "8M"), frozen, ..Qcow2Chain::default() });
    let devices = qemu.tune(Devices { layout: 1, ..FirstLayout { disk, ..parts(&machine) }.into() }).await.unwrap();
    let machine = LaunchSpec { devices, cpu: qemu.cpu(None), ..machine };
    let instance = fixture.launch(qemu, &machine).await.unwrap();
    with_timeout("ready", instance.guest_ready()).await.unwrap();
    (machine, instance)
}

/// Starts a slow migration, runs `action` once the mirror is ready, and then drops both sides.
async fn interrupt(source: &dyn Instance, target: &dyn Instance, action: impl Future<Output = ()>) {
    let ((outgoing, incoming), in_memory) = (channels(true), Notify::new());
    let progress = notify_in_memory_phase(&in_memory);
    tokio::select! {
        sent = source.send_migration(outgoing, SLOW, &progress) => panic!("{sent:?}"),
        received = target.receive_migration(incoming) => panic!("{received:?}"),
        () = async { in_memory.notified().await; action.await } => {}
    }
}

fn notify_in_memory_phase(notify: &Notify) -> impl Fn(TransferProgress) + Send + Sync {
    |progress| {
        if !progress.is_disk {
            notify.notify_one();
        }
    }
}

/// A guest command that writes random data to a 4 KiB block of the disk.
fn write_block(block: u32) -> String {
    format!("dd if=/dev/urandom of=/dev/vda bs=4k count=1 seek={block} conv=fsync")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_with_a_changed_chain_migrates_after_an_interrupted_attempt() {
    let (fixture, qemu) = (Fixture::new(), probed_qemu().await);
    let (machine, source) = launch_linux(&fixture, &qemu).await;
    sh(&*source, &format!("echo remembered > /note; blkdiscard -l 131072 /dev/vda && {}", write_block(100))).await;
    let block = source.block().unwrap();
    block.add_layers(1, &[(ROOT_DISK, overlay(&machine, "newer", "8M"))]).await.unwrap();
    let merge =
        LayerMerge { index: 1, frozen_layers: 2, backing_name: Some("base".into()), direction: MergeDirection::Up };
    while !block.advance_merge(ROOT_DISK, &merge).await.unwrap() {
        block.await_merge(ROOT_DISK).await.unwrap();
    }
    block.end_merge(ROOT_DISK, &merge).await.unwrap();
    source.block().unwrap().grow(ROOT_DISK, 16 << 20).await.unwrap();

    let (_, abandoned) = launch_target(&fixture, &qemu, &machine, 2, "16M").await;
    interrupt(&*source, &*abandoned, async {
        sh(&*source, &format!("blkdiscard -o 1052672 -l 262144 /dev/vda && {}", write_block(3000))).await;
    })
    .await;
    // As after the death of the daemon, the guest can write before anything has been cleaned up.
    sh(&*source, &write_block(700)).await;
    let record = source.record();
    drop(source);
    let source = qemu.adopt(&machine, Some(&record)).await.unwrap();
    source.abort_migration().await.unwrap();

    // Every round writes and discards clusters that no later round touches, until it wraps around.
    let churn = "\nwhile :; do i=$((i % 40 + 1)); blkdiscard -o $((2097152 + i * 131072)) -l 69632 /dev/vda; \
        dd if=/dev/urandom of=/dev/vda bs=4k count=1 seek=$((2048 + i * 16)) conv=fsync; done &\n";
    source.console().await.unwrap().input.send(churn.into()).await.unwrap();
    expect_output(&*source, &machine, "records out").await;
    let (moved, target) = launch_target(&fixture, &qemu, &machine, 3, "16M").await;
    migrate(&*source, &*target, true).await;
    host_sh(&machine, "qemu-img compare -U newer copy3");
    target.resume().await.unwrap();
    target.console().await.unwrap().input.send("kill $!; cat /note\n".into()).await.unwrap();
    expect_output(&*target, &moved, "remembered").await;
    sh(&*target, &write_block(0)).await;
    assert!(futures::poll!(target.guest_reset(0)).is_pending());
}

#[tokio::test(flavor = "multi_thread")]
async fn no_disk_request_is_lost_when_the_guest_is_stopped() {
    let (fixture, qemu) = (Fixture::new(), probed_qemu().await);
    let (machine, guest) = launch_linux(&fixture, &qemu).await;
    let writes = async || guest.stats().await.unwrap().disks.unwrap().writes;
    let writer = "\nwhile dd if=/dev/urandom of=/dev/vda bs=4k count=500 oflag=direct; do :; done\n";
    guest.console().await.unwrap().input.send(writer.into()).await.unwrap();
    expect_output(&*guest, &machine, "records out").await;
    for round in 0..200 {
        guest.pause().await.unwrap();
        let before = writes().await;
        guest.resume().await.unwrap();
        with_timeout(format!("a write after pause {round}"), async { while writes().await == before {} }).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_merge_into_a_frozen_layer_allows_queries_and_leaves_no_lock() {
    let (fixture, qemu) = (Fixture::new(), probed_qemu().await);
    let (machine, guest) = launch_linux(&fixture, &qemu).await;
    let block = guest.block().unwrap();
    block.add_layers(1, &[(ROOT_DISK, overlay(&machine, "newer", "8M"))]).await.unwrap();
    let merge = LayerMerge { index: 0, frozen_layers: 2, backing_name: None, direction: MergeDirection::Up };
    while !block.advance_merge(ROOT_DISK, &merge).await.unwrap() {
        block.await_merge(ROOT_DISK).await.unwrap();
    }
    // These list QEMU's nodes, as the work on any other disk may at this moment.
    block.end_move(ROOT_DISK, None).await.unwrap();
    block.grow(ROOT_DISK, 8 << 20).await.unwrap();
    guest.abort_migration().await.unwrap();
    block.end_merge(ROOT_DISK, &merge).await.unwrap();
    host_sh(&machine, "qemu-io -r -c 'read -P 7 0 8M' active");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_write_to_a_self_contained_disk_is_lost_while_the_mirror_starts() {
    let (fixture, qemu) = (Fixture::new(), probed_qemu().await);
    let machine = fixture.machine(1);
    assemble(&machine, include_str!("writer.s"));
    // The scattered clusters prolong the mirror's first scan.
    let script = "qemu-img convert -O qcow2 raw active; qemu-img resize active 32G; qemu-img create -f qcow2 copy 32G
        seq -f 'write %gG 4k' 31 | qemu-io -t unsafe active; chmod 666 active copy";
    host_sh(&machine, script);
    let boot = Boot::Firmware { firmware: FirmwareBoot::default() };
    let [active, copy] =
        ["active", "copy"].map(|name| with_disk(&LaunchSpec::default(), machine.run_dir.with_file_name(name)));
    let machine = LaunchSpec { boot, devices: active, cpu: qemu.cpu(None), ..machine };
    let incoming =
        LaunchSpec { is_incoming: true, devices: copy, run_dir: fixture.machine(2).run_dir, ..machine.clone() };
    let target = fixture.launch(&qemu, &incoming).await.unwrap();
    let source = fixture.launch(&qemu, &machine).await.unwrap();
    expect_output(&*source, &machine, "!").await;
    migrate(&*source, &*target, true).await;
    host_sh(&machine, "qemu-img compare -U active copy");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_with_a_shared_disk_a_seed_and_a_cdrom_migrates() {
    let (fixture, qemu) = (Fixture::new(), probed_qemu().await);
    let image = boot_counter::build(fixture.dir.path());
    let machine = LaunchSpec {
        cpu: qemu.cpu(Some("qemu64")),
        ..firmware::with_media(firmware::machine(&fixture, Firmware::Bios, &image, Some(ImageFormat::Raw)).await)
    };
    let source = fixture.launch(&qemu, &machine).await.unwrap();
    expect_output(&*source, &machine, &boot_counter::line(1, 8)).await;

    let run_dir = fixture.machine(4).run_dir;
    let smaller = LaunchSpec { is_incoming: true, memory_bytes: 64 << 20, run_dir, ..machine.clone() };
    let (smaller, (outgoing, incoming)) = (fixture.launch(&qemu, &smaller).await.unwrap(), channels(false));
    let (sent, _) = tokio::join!(source.send_migration(outgoing, SLOW, &|_| ()), smaller.receive_migration(incoming));
    let reason = sent.unwrap_err().to_string();
    assert!(reason.starts_with("on the target") && reason.contains("pc.ram"), "{reason}");
    source.abort_migration().await.unwrap();
    source.resume().await.unwrap();

    let (moved, target) = check_switch_over(&fixture, &qemu, &machine, &*source).await;
    target.console().await.unwrap().input.send("r".into()).await.unwrap();
    expect_output(&*target, &moved, &boot_counter::line(2, 8)).await;
}

#[tokio::test]
async fn only_a_cpu_that_the_probe_found_is_launched() {
    let (fixture, qemu) = (Fixture::new(), qemu());
    let (found, default) = (qemu.probe(None).await, qemu.cpu(None).unwrap());
    assert!(found.machine_types.contains(&qemu.machine_type().unwrap()), "{found:?}");
    assert!(found.cpu_models.contains(&default.model), "{found:?}");
    let models = ["host-0", "max", "486", "qemu64,vmx=on"].map(|model| qemu.cpu(Some(model)));
    for cpu in models {
        let error = fixture.launch(&qemu, &LaunchSpec { cpu, ..fixture.machine(1) }).await.err().unwrap();
        assert!(matches!(&error, HypervisorError::Permanent(message) if message.contains("CPU model")), "{error}");
    }
    // A retry plans the start with the node's current accelerator.
    let cpu = Some(CpuSpec { accelerator: "simulated".into(), ..default });
    let error = fixture.launch(&qemu, &LaunchSpec { cpu, ..fixture.machine(1) }).await.err().unwrap();
    assert!(matches!(error, HypervisorError::Transient(_)), "{error}");
}
