//! `blixard_vm_*`: the VMs that run on this node. No other node reports them.

use super::Sample;
use super::families::Families;
use blixard_engine::local::host_metrics::VmUsage;
use blixard_engine_state::Vm;
use blixard_engine_state::vm::file_systems::FileSystem;
use std::fmt;

type Labels<'a> = [(&'static str, &'a str); 2];

/// A running VM, with its id as text.
struct Row<'a> {
    id: String,
    vm: &'a Vm,
    usage: &'a VmUsage,
}

impl Row<'_> {
    fn labels(&self) -> Labels<'_> {
        [("vm", self.id.as_str()), ("name", self.vm.name.as_deref().unwrap_or_default())]
    }
}

/// One series for each VM that has the value.
fn series<'a, V: 'a>(rows: &'a [Row<'a>], value: fn(&Row<'_>) -> Option<V>) -> impl Iterator<Item = (Labels<'a>, V)> {
    rows.iter().filter_map(move |row| Some((row.labels(), value(row)?)))
}

/// Each counter's name, help and value. A tap counts from the host's side, so its directions are swapped.
type CounterDef = (&'static str, &'static str, fn(&Row<'_>) -> Option<u64>);

static COUNTERS: &[CounterDef] = &[
    ("blixard_vm_disk_reads", "Read operations on the VM's disks.", |row| Some(row.usage.disks?.reads)),
    ("blixard_vm_disk_read_bytes", "Bytes read from the VM's disks.", |row| Some(row.usage.disks?.read_bytes)),
    ("blixard_vm_disk_writes", "Write operations on the VM's disks.", |row| Some(row.usage.disks?.writes)),
    ("blixard_vm_disk_written_bytes", "Bytes written to the VM's disks.", |row| Some(row.usage.disks?.written_bytes)),
    ("blixard_vm_disk_errors", "Disk operations that failed in the guest.", |row| Some(row.usage.disks?.errors)),
    ("blixard_vm_network_receive_bytes", "Bytes that the guest received.", |row| Some(row.usage.tap?.sent_bytes)),
    ("blixard_vm_network_receive_packets", "Packets that it received.", |row| Some(row.usage.tap?.sent_packets)),
    ("blixard_vm_network_transmit_bytes", "Bytes that the guest sent.", |row| Some(row.usage.tap?.received_bytes)),
    ("blixard_vm_network_transmit_packets", "Packets that it sent.", |row| Some(row.usage.tap?.received_packets)),
];

pub(super) fn write(sample: &Sample, out: &mut Families<'_>) -> fmt::Result {
    let running = sample.host.vms.iter().filter_map(|usage| Some((sample.state.vms.get(usage.id)?, usage)));
    let rows: Vec<Row<'_>> = running.map(|(vm, usage)| Row { id: vm.id.to_string(), vm, usage }).collect();
    let info = rows.iter().map(|row| {
        let details = [("owner", &*row.vm.owner), ("image", row.vm.effective_spec().image.as_str())];
        ((row.labels(), details), 1_u64)
    });
    out.gauges("blixard_vm_info", "The VM's owner and image. Always 1.", info)?;
    out.gauges("blixard_vm_cpus", "The VM's virtual CPUs.", series(&rows, |row| Some(row.vm.effective_spec().cpus)))?;
    let memory = series(&rows, |row| Some(row.vm.effective_spec().memory_bytes));
    out.gauges("blixard_vm_memory_size_bytes", "The guest's memory.", memory)?;
    let health =
        rows.iter().filter_map(|row| Some(((row.labels(), [("health", row.vm.health()?.to_string())]), 1_u64)));
    out.gauges("blixard_vm_health", "The current health of a VM that has checks. Always 1.", health)?;
    let restarts = series(&rows, |row| row.vm.health().map(|_| row.vm.power.health_restarts()));
    out.gauges("blixard_vm_health_restarts", "Consecutive restarts because the VM was unhealthy.", restarts)?;
    let resident = series(&rows, |row| Some(row.usage.process?.resident_bytes));
    out.gauges("blixard_vm_memory_resident_bytes", "The resident memory of the VM's process.", resident)?;
    let used = series(&rows, |row| Some(row.usage.memory?.used_bytes));
    out.gauges("blixard_vm_guest_memory_used_bytes", "The memory that the guest reports as in use.", used)?;
    let cpu = series(&rows, |row| Some(row.usage.process?.cpu.as_secs_f64()));
    out.counters("blixard_vm_cpu_seconds", "The CPU time of the VM's process.", cpu)?;
    write_file_systems(&rows, out)?;
    COUNTERS.iter().try_for_each(|(name, help, value)| out.counters(name, help, series(&rows, *value)))
}

fn write_file_systems(rows: &[Row<'_>], out: &mut Families<'_>) -> fmt::Result {
    let series = |value: fn(&FileSystem) -> u64| {
        rows.iter().flat_map(move |row| {
            row.vm.power.file_systems().iter().map(move |one| ((row.labels(), [("path", &*one.path)]), value(one)))
        })
    };
    let sizes = series(|one| one.size_bytes);
    out.gauges("blixard_vm_file_system_size_bytes", "The size of a file system in the guest.", sizes)?;
    out.gauges("blixard_vm_file_system_used_bytes", "The used part of it.", series(|one| one.used_bytes))?;
    let full = series(|one| one.is_full.into());
    out.gauges("blixard_vm_file_system_full", "1 if it is running out of bytes or inodes.", full)
}
