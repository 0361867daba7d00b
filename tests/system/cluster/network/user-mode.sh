#!/usr/bin/env bash
# user-mode.sh DIR BLIXARD IMAGES: runs a node as the user `daemon` and prints the results of guest network checks.
# Start it as root, in new mount and network namespaces, with UPSTREAM and ECHO_SERVER set.
set -eu
if [ "$(id -u)" = 0 ]; then
    cd "$1"
    chmod 755 .
    mkdir images home
    touch blixard
    chown daemon: home
    mknod -m 666 fuse c 10 229
    echo "nameserver $UPSTREAM" > resolv.conf
    mount --bind "$2" blixard
    mount --bind "$3" images
    mount --bind fuse /dev/fuse
    mount --bind resolv.conf /etc/resolv.conf
    exec setpriv --reuid daemon --regid daemon --clear-groups env HOME="$PWD/home" bash -c "$(cat "$0")"
fi

start_node() {
    exec 3< <(exec ./blixard serve --data ~/data --mount ~/n --images images)
    node=$!
    read -r _ <&3
}

retry() {
    for _ in $(seq 1500); do "$@" && return; sleep 0.2; done
    return 1
}

echoes() (
    exec 5<>"/dev/tcp/127.0.0.1/$1" && echo "$1 echoes" >&5 && timeout 300 head -n 1 <&5
)

is_closed() { ! (: <>"/dev/tcp/127.0.0.1/$1") 2>/dev/null && echo "$1 is closed"; }

./blixard cluster init lab --data ~/data
start_node
trap 'echo kill > ~/n/vms/web/ctl; cat ~/n/vms/web/wait; kill $node; wait $node' EXIT
echo name=web image=tiny memory=128M ip=10.42.7.7 publish=7007:7 publish=7007:7/udp > ~/n/vms/new
echo start > ~/n/vms/web/ctl
timeout 300 cat ~/n/vms/web/ready
{
    echo "udhcpc -n -q -s /bin/true; nslookup outside.example; $ECHO_SERVER; echo done-\$((42))" >&4
    timeout 300 sed -u /done-42/q <&4
} 4<>~/n/vms/web/console
echoes 7007

# The next daemon learns the existing forwards from QEMU.
kill $node
wait $node
start_node
echo set publish=7008:7 > ~/n/vms/web/ctl
retry echoes 7008
retry is_closed 7007
[ -z "$(ss -Hlun sport = 7007)" ]
if grep '^warning' ~/n/nodes/*/status; then exit 1; fi

# allow= decides which ports are forwarded. A restriction that QEMU cannot enforce fails closed.
warns() { grep -q "^warning.*$1" ~/n/nodes/*/status; }
echo set allow=22 > ~/n/vms/web/ctl
retry is_closed 7008 > /dev/null
echo set allow=7 > ~/n/vms/web/ctl
retry echoes 7008 > /dev/null
echo set allow=7@192.0.2.0/24 > ~/n/vms/web/ctl
retry warns 'cannot limit the published port 7008'
is_closed 7008 > /dev/null
echo set isolate-host=yes > ~/n/ipam/default/ctl
retry warns 'has no network'
echo name=isolated image=tiny memory=128M restart=never > ~/n/vms/new
if echo start > ~/n/vms/isolated/ctl || echo set egress=none > ~/n/vms/web/ctl; then exit 1; fi
[ "$(grep -c 'cannot enforce its firewall rules' ~/n/err)" = 2 ]
