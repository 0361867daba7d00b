#!/bin/sh
# Runs in a guest. Each line of its input is 'disk SERIAL' or 'nic MAC ADDRESS/PREFIX MTU'.
PATH=$PATH:/usr/sbin:/sbin
# Five seconds. A guest without udev has no event to wait for.
TRIES_MAX=50

# await_device DIRECTORY FILE VALUE: sets 'device' to the name of the one whose file has the value.
await_device() {
    tries=0
    while [ $((tries += 1)) -le $TRIES_MAX ]; do
        for device in "$1"/*; do
            value=
            [ ! -r "$device/$2" ] || read -r value < "$device/$2"
            [ "$value" = "$3" ] && device=${device##*/} && return
        done
        sleep 0.1
    done
    echo "the device $3 did not appear" >&2
    exit 1
}

has_udev() { [ -d /run/udev ]; }

has_udev || for link in /dev/disk/by-id/virtio-*; do
    [ -e "$link" ] || rm -f "$link"
done
while read -r kind name address mtu; do
    if [ "$kind" = disk ]; then set -- /sys/block serial; else set -- /sys/class/net address; fi
    await_device "$@" "$name"
    # udev creates the links, and may rename a card.
    has_udev && udevadm settle --timeout=5 && await_device "$@" "$name"
    if [ "$kind" = nic ]; then
        # Only the first card has the default route.
        [ ! -d /proc/sys/net/ipv6 ] || echo 0 > "/proc/sys/net/ipv6/conf/$device/accept_ra_defrtr"
        { ip link set "$device" mtu "$mtu" up && ip addr replace "$address" dev "$device"; } || exit
    elif ! has_udev; then
        mkdir -p /dev/disk/by-id
        ln -sf "../../$device" "/dev/disk/by-id/virtio-$name"
    fi
done
