# tests/host/power.sh: one server that reboots and loses power.
# shellcheck shell=bash disable=SC2034,SC2016 # the servers expand the scripts

STEPS=(
    a_guest_starts
    a_reboot_powers_the_guest_off_and_on
    a_reboot_needs_no_daemon_to_power_the_guest_off
    the_fstab_line_mounts_once_a_node_is_up
    a_power_cut_keeps_the_output_of_a_job
    a_power_cut_keeps_a_snapshot_and_later_writes
)

# cache_write TEXT: only a clean shutdown of the guest brings the text to its disk. Closing the device would flush it.
cache_write() {
    in_guest web "echo 0 > /proc/sys/vm/dirty_writeback_centisecs
        exec 3> /dev/vda; echo $1 >&3; setsid sleep 9999 > /dev/null 2>&1 & sleep 2"
}

a_guest_starts() {
    power_on alpha
    install_package alpha
    create_cluster alpha
    launch web disk=64M
}

a_reboot_powers_the_guest_off_and_on() {
    cache_write first
    reboot_host alpha
    await_guest web
    expect first read_disk web
}

a_reboot_needs_no_daemon_to_power_the_guest_off() {
    cache_write second
    on alpha 'systemctl stop blixard'
    reboot_host alpha
    await_guest web
    expect second read_disk web
}

the_fstab_line_mounts_once_a_node_is_up() {
    sed -n '/^    alpha.*x-systemd.automount/s|/n/blixard|/mnt|p' docs/interfaces/mounting.md |
        on alpha 'cat >> /etc/fstab'
    on alpha 'mkdir /home/ann; blixard user create ann --out /home/ann/ann.pem
        systemctl disable blixard'
    reboot_host alpha
    on alpha '! cat /mnt/status'
    on alpha 'systemctl enable --now blixard'
    eventually expect '*name web*' on alpha 'cat /mnt/vms/web/status'
}

# From here on, only an fsync writes anything.
stop_writeback() { on alpha 'sysctl -q vm.dirty_writeback_centisecs=0; mount -o remount,commit=600 /'; }

cycle_power() {
    cut_power alpha
    power_on alpha
    await_guest web
    expect '*kvm-vcpu*' on alpha "readlink /proc/$(status vms/web pid)/fd/*"
}

a_power_cut_keeps_the_output_of_a_job() {
    stop_writeback
    expect precious on alpha 'blixard run "echo precious; echo result > f" --follow'
    cycle_power
    expect succeeded status jobs/1 state
    expect $'precious\nresult' on alpha 'cd /n/blixard/jobs/1; cat out; tar -xO --wildcards "*f" < get'
}

a_power_cut_keeps_a_snapshot_and_later_writes() {
    stop_writeback
    write_disk web snapshotted
    on alpha 'blixard snapshot create web last'
    write_disk web synced
    cycle_power
    expect synced read_disk web
    on alpha 'blixard snapshot revert web last'
    eventually expect snapshotted read_disk web
}
