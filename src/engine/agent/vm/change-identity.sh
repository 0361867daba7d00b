#!/bin/sh
# Runs in a fork while its links are down, and can be repeated. The argument is its host name, and each line of the
# input is 'OLD-MAC MAC OLD-ADDRESS ADDRESS PREFIX [GATEWAY]'.
PATH=$PATH:/usr/sbin:/sbin:/.blixard

# A network manager would bring the old address back with the link.
update_network_manager() {
    if [ -d /run/systemd/netif/links ]; then
        read -r index < "$path/ifindex"
        file=$(sed -n 's/^NETWORK_FILE=//p' "/run/systemd/netif/links/$index" 2>/dev/null)
        [ -r "$file" ] || return 0
        settings=$(sed "/^\[Match]/,/^\[/{/=/d}; s|^\[Match]|&\nName=$device|; s|=$old_address/|=$address/|" "$file")
        mkdir -p /run/systemd/network
        printf '%s\n' "$settings" > "/run/systemd/network/00-blixard-$device.network"
        networkctl reload
    elif [ -d /run/NetworkManager ]; then
        nmcli device set "$device" managed no
    fi
}

read -r old_host < /proc/sys/kernel/hostname
echo "$1" > /proc/sys/kernel/hostname || exit
[ ! -e /etc/hostname ] || echo "$1" > /etc/hostname

while read -r old_mac mac old_address address prefix gateway; do
    # A container's name stands for its address.
    [ ! -e /.blixard/config ] || sed -i "s/^$old_address /$address $1 /" /etc/hosts
    for path in /sys/class/net/*; do
        [ -e "$path/device" ] || continue
        read -r found < "$path/address"
        [ "$found" = "$old_mac" ] || [ "$found" = "$mac" ] || continue
        device=${path##*/}
        update_network_manager
        ip addr del "$old_address/$prefix" dev "$device" 2>/dev/null
        # Going down also renews the link-local address.
        ip link set "$device" down && ip link set "$device" address "$mac" up &&
            ip addr replace "$address/$prefix" dev "$device" || exit
        [ -z "$gateway" ] || ip route replace default via "$gateway" dev "$device" || exit
    done
done
[ ! -e /etc/hosts ] || [ "$old_host" = "$1" ] || grep -qF " $1 " /etc/hosts || echo "127.0.1.1 $1" >> /etc/hosts
# A guest with a read-only /etc works too.
true
