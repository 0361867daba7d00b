# tests/host/servers.sh: boots and controls emulated Debian servers. QEMU's emulator includes AMD's virtualisation, so
# each has a working /dev/kvm. Sourced by bash, in a network namespace of its own.
# shellcheck shell=bash disable=SC2154 # the caller sets $work, a temporary directory

IMAGE=$TARGET/host/image
LAN_ADDRESS=10.97.0.1
declare -A HOST_NUMBERS=([alpha]=2 [beta]=3)
# An emulated server is many times slower than a real one.
STEP_SECONDS=600
# A scenario may set these: further arguments for QEMU, and for the servers' kernel.
SERVER_DEVICES=()
SERVER_KERNEL_ARGUMENTS=

create_lan() {
    ip link set lo up
    ip link add lan up address 02:00:00:00:00:01 type bridge
    ip address add "$LAN_ADDRESS/24" dev lan
    local host
    for host in "${!HOST_NUMBERS[@]}"; do
        ip tuntap add "$host" mode tap
        ip link set "$host" up master lan
        qemu-img create -q -f qcow2 -F raw -b "$IMAGE/disk.raw" "$work/$host.qcow2"
    done
}

# on HOST SCRIPT
on() {
    timeout "$STEP_SECONDS" ssh -F none -i "$IMAGE/key" -o BatchMode=yes -o LogLevel=error -o ConnectTimeout=30 \
        -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o KexAlgorithms=curve25519-sha256 \
        -o ControlMaster=auto -o ControlPersist=yes -o ControlPath="$work/ssh-$(< "$work/$1.pid")" \
        "root@10.97.0.${HOST_NUMBERS[$1]}" "set -e; $2"
}

# eventually COMMAND...
eventually() {
    local deadline=$((SECONDS + STEP_SECONDS))
    until "$@" > "$work/attempt" 2>&1; do
        ((SECONDS < deadline)) || die "timed out: $*: $(< "$work/attempt")"
        sleep 2
    done
}

# power_on HOST...
power_on() {
    local host arguments="root=/dev/vda console=ttyS0 net.ifnames=0 mitigations=off no_timer_check"
    for host; do
        qemu-system-x86_64 -nodefaults -display none -machine q35 -accel tcg -cpu max,la57=off -m 2G -no-reboot \
            -kernel "$IMAGE/kernel" -initrd "$IMAGE/initrd" -serial "file:$work/$host.console" \
            -append "$arguments systemd.hostname=$host $SERVER_KERNEL_ARGUMENTS" "${SERVER_DEVICES[@]}" \
            -drive "file=$work/$host.qcow2,if=virtio,cache=unsafe" -device virtio-rng-pci \
            -netdev "tap,id=lan,ifname=$host,script=no,downscript=no" \
            -device "virtio-net-pci,netdev=lan,romfile=,mac=02:00:00:00:00:0${HOST_NUMBERS[$host]}" &
        echo $! > "$work/$host.pid"
        disown
    done
    for host; do eventually on "$host" true; done
}

# QEMU holds the lock of its disk until its last thread has ended.
is_off() { qemu-img info "$work/$1.qcow2"; }

reboot_host() {
    on "$1" 'systemd-run --quiet --on-active=2 --timer-property=AccuracySec=1 systemctl reboot'
    eventually is_off "$1"
    power_on "$1"
}

# The server loses its page cache. Its disk loses nothing, so this finds a missing fsync, but no missing barrier.
cut_power() {
    kill -KILL "$(< "$work/$1.pid")"
    eventually is_off "$1"
}

print_logs() {
    local host
    for host in "${!HOST_NUMBERS[@]}"; do
        [ -e "$work/$host.pid" ] || continue
        log "$host"
        STEP_SECONDS=60 on "$host" 'journalctl --no-pager --lines 60 --unit "blixard*"' ||
            tail -n 40 "$work/$host.console"
    done >&2
}
