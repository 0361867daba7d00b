# tests/host/passthrough.sh: a server with an IOMMU, an NVMe disk and a USB stick, which it passes to a guest.
# shellcheck shell=bash disable=SC2034,SC2016,SC2154 # the servers expand the scripts, and the caller sets $work

STEPS=(
    the_node_lists_its_devices
    what_the_host_uses_is_refused
    a_guest_writes_to_both
    the_stick_returns_after_it_was_pulled_out
    the_stick_is_removed_and_added
    both_outlast_the_daemon
    both_outlast_the_host
    a_boot_stops_an_array_of_the_initramfs
    the_host_reads_the_data
    qemu_accepts_the_hardware_for_windows
)

NVME=0000:01:00.0
STICK=usb-storage,id=stick,drive=stick,serial=stick1

monitor() { echo "$1" | socat -t 5 - "UNIX:$work/monitor" > /dev/null; }
driver() { on alpha "basename \$(readlink /sys/bus/pci/devices/$NVME/driver)"; }
guest_has() { in_guest nas "dd if=/dev/$1 count=1 iflag=direct of=/dev/null"; }
guest_lacks() { in_guest nas "[ ! -e /dev/$1 ]"; }

# The commands that write and read a line in one of the last blocks of a disk.
put() { echo "echo $2 | dd of=/dev/$1 bs=4096 seek=$3 conv=sync,fsync status=none"; }
get() { echo "dd if=/dev/$1 bs=4096 skip=$2 count=1 iflag=direct status=none | head -n 1"; }

# write_both TEXT BLOCK
write_both() {
    local disk
    for disk in nvme0n1 sda; do
        eventually guest_has $disk
        in_guest nas "$(put $disk "$1" "$2")"
    done
}

# is_refused PATTERN
is_refused() {
    expect "*$1*" on alpha '! blixard start nas 2>&1'
    on alpha 'blixard kill nas'
}

choose_devices() {
    SERVER_KERNEL_ARGUMENTS=intel_iommu=on
    # shellcheck disable=SC2054 # the commas are QEMU's
    SERVER_DEVICES=(
        -device intel-iommu,intremap=on,caching-mode=on -monitor "unix:$work/monitor,server=on,wait=off"
        -blockdev "driver=file,node-name=nvme,filename=$work/nvme" -device pcie-root-port,id=slot1,chassis=1
        -device nvme,drive=nvme,serial=disk1,bus=slot1
        -blockdev "driver=file,node-name=stick,filename=$work/stick" -device qemu-xhci -device "$STICK"
    )
}

the_node_lists_its_devices() {
    truncate -s 16M "$work/nvme" "$work/stick"
    choose_devices
    power_on alpha
    install_package alpha
    tar -C "$TARGET/host/generic" -c image | on alpha 'tar -C /srv -x; mv /srv/image /var/lib/blixard/images/generic'
    create_cluster alpha
    eventually expect "*46f4:0001*usb-storage*stick1*" on alpha 'blixard node hostdevs alpha'
    expect "*$NVME*nvme*disk1*" on alpha 'blixard node hostdevs alpha'
    on alpha 'blixard doctor | grep "^ok *iommu"'
}

what_the_host_uses_is_refused() {
    on alpha "mkdir /mnt/disk; mkfs.ext4 -q /dev/nvme0n1 8M; mount /dev/nvme0n1 /mnt/disk
        blixard hostdev create disk node=alpha pci=$NVME
        blixard hostdev create stick node=alpha usb=46f4:0001
        blixard new vms name=nas image=generic memory=192M restart=never hostdev=disk,stick"
    is_refused '/dev/nvme0n1 is mounted at /mnt/disk'
    expect nvme driver
    on alpha 'mkswap -q /dev/sda 8192; swapon /dev/sda; umount /mnt/disk'
    is_refused '/dev/sda is swap space'
    on alpha 'swapoff /dev/sda'
    # The server's own disk, in a group of its own.
    on alpha 'blixard hostdev create root node=alpha pci=$(readlink -f /sys/block/vda | cut -d / -f 5)
        blixard set nas hostdev=root'
    is_refused '/dev/vda is mounted at /'
    on alpha 'blixard set nas hostdev=disk,stick; blixard hostdev delete root'
    eventually expect vfio-pci driver
}

a_guest_writes_to_both() {
    on alpha 'blixard start nas'
    await_guest nas
    write_both first 4000
    expect '*Uid:	2000*Seccomp:	2*' on alpha "cat /proc/$(status vms/nas pid)/status"
    expect '*hostdev*' on alpha '! blixard suspend nas 2>&1'
    expect '*held by*' on alpha '! blixard launch tiny second memory=64M hostdev=stick 2>&1'
}

the_stick_returns_after_it_was_pulled_out() {
    monitor 'device_del stick'
    eventually expect 'stick: it is not plugged in' status vms/nas hostdev-problems
    eventually guest_lacks sda
    monitor "device_add $STICK"
    eventually expect first in_guest nas "$(get sda 4000)"
    eventually expect '' status vms/nas hostdev-problems
}

the_stick_is_removed_and_added() {
    on alpha 'blixard set nas hostdev-=stick'
    guest_lacks sda
    eventually expect first on alpha "$(get sda 4000)"
    on alpha 'swapon /dev/sda'
    expect '*is swap space*' on alpha '! blixard set nas hostdev+=stick 2>&1'
    on alpha 'swapoff /dev/sda; blixard set nas hostdev+=stick'
    eventually expect first in_guest nas "$(get sda 4000)"
}

both_outlast_the_daemon() {
    local pid
    pid=$(status vms/nas pid)
    on alpha 'systemctl kill --kill-whom=main --signal=KILL blixard; systemctl restart blixard'
    await_guest nas
    write_both second 4001
    expect "$pid" status vms/nas pid
}

both_outlast_the_host() {
    reboot_host alpha
    await_guest nas
    write_both third 4002
    # The host's driver has never seen the disk.
    on alpha "! dmesg | grep 'pci function $NVME'"
    on alpha 'blixard kill nas'
    expect vfio-pci driver
}

a_boot_stops_an_array_of_the_initramfs() {
    on alpha "systemctl stop blixard; cd /sys/bus/pci
        echo > devices/$NVME/driver_override; echo $NVME > drivers/vfio-pci/unbind; echo $NVME > drivers_probe"
    eventually on alpha '[ -b /dev/nvme0n1 ]'
    on alpha 'mdadm --build /dev/md7 --level linear --force --raid-devices 1 /dev/nvme0n1; udevadm settle
        blixard hold-devices; systemctl start blixard'
    expect vfio-pci driver
}

the_host_reads_the_data() {
    local disk
    on alpha 'blixard set nas hostdev='
    for disk in nvme0n1 sda; do
        eventually expect $'first\nsecond\nthird' on alpha "$(get $disk 4000); $(get $disk 4001); $(get $disk 4002)"
    done
    expect '[[]]' on alpha 'cat /etc/blixard-hostdevs/*.json'
}

qemu_accepts_the_hardware_for_windows() {
    on alpha 'truncate -s 1M /srv/blank.raw; echo blank | dd of=/srv/blank.raw conv=notrunc status=none
        blixard image import blank /srv/blank.raw
        blixard new vms name=win image=blank os=windows memory=256M; blixard start win'
    expect '*hv-relaxed*' on alpha "tr -d '\\0' < /proc/$(status vms/win pid)/cmdline"
    on alpha 'blixard kill win'
}
