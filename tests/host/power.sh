# tests/host/power.sh: one server that reboots and loses power.
# shellcheck shell=bash disable=SC2034,SC2016 # the servers expand the scripts

STEPS=(
    a_guest_starts
    a_reboot_powers_the_guest_off_and_on
    a_reboot_needs_no_daemon_to_power_the_guest_off
    the_fstab_line_mounts_once_a_node_is_up
    a_power_cut_loses_nothing_that_was_acknowledged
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
    sed -n '/^    alpha.*x-systemd.automount/s|/n/blixard|/mnt|p' docs/mounting.md | on alpha 'cat >> /etc/fstab'
    on alpha 'mkdir /home/ann; blixard users add ann --out /home/ann/ann.pem
        systemctl disable blixard'
    reboot_host alpha
    on alpha '! cat /mnt/status'
    on alpha 'systemctl enable --now blixard'
    expect '*name web*' on alpha 'cat /mnt/vms/web/status'
}

a_power_cut_loses_nothing_that_was_acknowledged() {
    await_guest web
    write_disk web snapshotted
    on alpha 'blixard snapshot create web last'
    write_disk web synced
    expect precious on alpha 'blixard run "echo precious; echo result > f" --follow'
    cut_power alpha
    power_on alpha
    await_guest web
    expect synced read_disk web
    expect succeeded status jobs/1 state
    expect $'precious\nresult' on alpha 'cd /n/blixard/jobs/1; cat out; tar -xO --wildcards "*f" < get'

    on alpha 'blixard stop web; blixard snapshot revert web last; echo start > /n/blixard/vms/web/ctl'
    cut_power alpha
    power_on alpha
    await_guest web
    expect snapshotted read_disk web
}
