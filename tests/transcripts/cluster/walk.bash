# The steps of a random walk (tests/system/cluster/guest/walk). Its VM is g, and its volume is $volume.
# shellcheck shell=bash disable=SC2016,SC2034 # the guest expands its own variables, and the steps use ours

# shellcheck source=tests/transcripts/cluster/outside.bash
. "$REPOSITORY/tests/transcripts/cluster/outside.bash"

DATA=/dev/disk/by-id/virtio-data

# A command that hangs fails its step.
blixard() { timeout 150 blixard "$@"; }

inside() { guest g "PATH=\$PATH:/.blixard; $1"; }

# begin_walk tiny|container
begin_walk() {
    image=$1 root=/dev/vda size=2M
    start_outside && open_outside && copy_curl "$SCRATCH/curl" && echo none | blixard secret set key hosts=api.example || return
    # The gateways have started before the outside had a CA.
    kill "$(gateway_of alpha)" "$(gateway_of beta)" || return
    if [ "$image" = container ]; then import_container || return; fi
    echo name=back network=10.71.0.0/24 >ipam/new && blixard image import disc /usr/lib/ipxe/ipxe.iso &&
        eventually grep -q 'alpha.*beta' images/disc/status && create_volume && launch_g || return
    pid=$(value vms/g pid)
    first_card=$(awk '$2 == "nic" { print $1; exit }' vms/g/devices)
}

# A container's first disk has its file system, so a file stands for that disk. It runs a second image, and has a
# second volume, $store, which stays mounted.
import_container() {
    local name
    root=/blocks size=2G store=store
    for name in container second; do
        "$REPOSITORY/tests/fixtures/make-container" "truncate -s 256K .$root; mkdir store; echo $name | tee name >store/name" '' |
            blixard image import $name - || return
    done
    # The service's user is missing.
    "$REPOSITORY/tests/fixtures/make-container" 'rm etc/passwd' '' | blixard image import broken - || return
    printf sesame | blixard secret set word && blixard volume create store size=8M storage=local
}

set_up_service() {
    blixard vm attach g "volume=$store" serial=store && blixard set g image=second mount=store:/store env=A=1 \
        secret=WORD:word secret=KEY:key entrypoint=sleep argv=1d user=app workdir=/store pid1=no
}

create_volume() { volume=data && blixard volume create data size=1M storage=local; }

# With restart=never, nothing hides the death of a QEMU. A guest that was paused at its start must boot within grace=.
launch_g() {
    blixard new vms name=g "image=$image" memory=128M "disk=$size" storage=local restart=never grace=60s cdrom=disc \
        nic=back,pool=back tree=children egress=10.42.0.1 egress=10.71.0.1 egress=api.example secret=KEY:key &&
        blixard vm attach g "volume=$volume" serial=data || return
    if [ "$image" = container ]; then set_up_service || return; fi
    blixard start g --ready || return
    # This copies the file out of the image, whose file system has no direct I/O.
    if [ "$image" = container ]; then inside "touch $root; sync"; fi
}

delete_g() {
    local id
    id=$(value vms/g id)
    blixard write vms/g/ctl delete && eventually test ! -e "vms/$id/status" && cat "volumes/$volume/wait" ${store:+"volumes/$store/wait"}
}

delete_and_launch() { delete_g && launch_g; }

launch_again() { cat "volumes/$volume/wait" ${store:+"volumes/$store/wait"} && launch_g; }

# Replaces g with its fork or clone.
continue_with_next() {
    local copy store_copy
    copy=$(value vms/next volumes | grep -o 'data[-0-9]*')
    store_copy=$(value vms/next volumes | grep -o 'store[-0-9]*')
    # The copy must not have harmed its source.
    has vms/g pid "$pid" && blixard kill g && delete_g && blixard rename next g || return
    if [ -n "$store" ]; then blixard volume delete "$store" && store=$store_copy || return; fi
    if [ -n "$copy" ]; then blixard volume delete "$volume" && volume=$copy || return; fi
}

# The rollback must restore all that the model knows. Any other VM than a container's refuses, and restarts instead.
update_and_roll_back() {
    has vms/g state running || has vms/g state stopped || { blixard update g --image broken; return; }
    if blixard update g --image broken --rollback; then return 1; fi
    if [ "$image" != container ]; then
        has vms/g state stopped || blixard restart g
        return
    fi
    grep -q '^update-error .*rolled back to image' vms/g/status || return
    remove_snapshots_of_updates
}

# Likewise with the verb. Without an update before it, it must be refused.
fail_update_and_go_back() {
    has vms/g state running || { blixard rollback g; return; }
    if [ "$image" != container ]; then
        if blixard rollback g; then return 1; fi
        blixard restart g
        return
    fi
    eventually has vms/g service running
    ! blixard update g --image broken && blixard rollback g && remove_snapshots_of_updates
}

remove_snapshots_of_updates() {
    local name
    awk '$4 == "update" || $4 == "rollback" { print $1 }' vms/g/snapshots/list |
        while read -r name; do blixard snapshot rm g "$name" || exit; done
}

cancel_migration() {
    if has vms/g state running; then
        blixard migrate g --bandwidth 1M --no-wait && eventually grep -E '^migration (disk|memory)' vms/g/status || return
    fi
    blixard migrate g --cancel
}

# fill BLOCK LETTER
fill() {
    inside "fill() { head -c 65536 /dev/zero | tr '\\0' \$2 >/dev/fill; dd if=/dev/fill of=\$1 bs=64k seek=$1 conv=fsync,notrunc; }
        exec 2>/dev/null; fill $root $2; [ ! -e $DATA ] || fill $DATA ${2^}"
}

# discard BLOCK: flushes too, because a killed QEMU may lose a discard that it has only cached.
discard() {
    inside "for disk in $root $DATA; do
        if [ -b \$disk ]; then blkdiscard -o $(($1 << 16)) -l 65536 \$disk; sync \$disk; fi
        if [ -f \$disk ]; then
            dd if=/dev/zero of=\$disk bs=64k seek=$1 count=1 conv=fsync,notrunc; fstrim /.blixard/private/changes
        fi
    done"
}

# use_share TEXT: has the guest copy a file of this host.
use_share() {
    mkdir -p "$SCRATCH/share" && echo "$1" >"$SCRATCH/share/in" &&
        (cd "$SCRATCH/share" && blixard cpu -n g -- sh -c 'cat in >out' && cmp in out)
}

# use_gateway TEXT: has the guest send a key with this value. Its address rule lets it ask dnsmasq for any name.
use_gateway() {
    echo "$1" | blixard secret set key || return
    (cd "$SCRATCH/curl" && blixard cpu -n g -- sh -c './curl -sS -H "Authorization: $KEY" https://api.example &&
        ! ./curl -s https://other.example') && [ "$(received)" = "HTTP/2.0 api.example $1" ]
}

# use_name TEXT: has the guest serve it, on its loopback.
use_name() {
    echo set domain=localhost >ctl && blixard set g http=80 public=yes || return
    inside "echo $1 >/dev/page; pidof httpd || setsid httpd -p 127.0.0.1:80 -h /dev >/dev/null 2>&1" || return
    [ "$(curl -sS --noproxy '*' g.localhost/page)" = "$1" ]
}

fall_asleep() { blixard set g idle=10s && eventually has vms/g state asleep && blixard set g idle=0; }

wake_up() { blixard exec -n g -- sh -c : && cat sync vms/g/wait; }

start_dependent() {
    blixard new vms name=dependent image=tiny memory=96M after=g && call dependent start && has vms/g state running &&
        call dependent 'delete force=yes' && cat vms/g/wait
}

# lock_out ARGUMENT...: this command must end Ann's access to g, and her session in a running guest.
lock_out() {
    local session status=0
    as ann whoami && blixard set g users=ann && as ann show g >/dev/null || return
    if has vms/g state running; then
        rm -f "$SCRATCH/session"
        as ann exec -n -u root g -- sh -c 'PATH=$PATH:/.blixard; echo open; sleep 300' >"$SCRATCH/session" &
        session=$!
        eventually grep -q open "$SCRATCH/session" || return
    fi
    blixard "$@" || return
    if [ -n "$session" ]; then
        wait "$session" || status=$?
        # 124 is a timeout.
        [ "$status" != 0 ] && [ "$status" != 124 ] || return
    fi
    ! as ann show g
}

disable_and_enable() { lock_out user disable ann && blixard user enable ann && end_sharing; }

revoke_and_issue() {
    lock_out ca revoke ann && rm "$SCRATCH/ann.pem" && blixard ca issue ann --out "$SCRATCH/ann.pem" && end_sharing
}

end_sharing() { as ann show g >/dev/null && blixard set g users=; }

# tell_self LINE
tell_self() { inside "exec 3<>/n/blixard/self/call; echo $1 >&3; grep -x done <&3" && cat sync; }

stop_from_inside() { later 'echo stop >/n/blixard/self/ctl' && eventually has vms/g state stopped; }

fork_from_inside() {
    inside 'cd /n/blixard/vms; echo fork=self/warm name=g-child >new; cat g-child/ready' && cat sync || return
    guest g-child 'grep -x "name g-child" /n/blixard/self/status' && blixard delete --force g-child
}

later() { inside "setsid sh -c 'sleep 0.3; $1' >/dev/null 2>&1 &"; }

reboot_from_inside() {
    inside 'touch /dev/old-boot' && later 'reboot -f' && eventually inside 'test ! -e /dev/old-boot'
}

power_off_from_inside() { later 'poweroff -f' && eventually has vms/g state stopped; }

# This resets each card, and gives it its address again.
reload_driver() {
    inside 'cd /sys/bus/virtio/drivers/virtio_net; for card in virtio*; do
        address=$(ip -o -4 addr show dev $(ls $card/net) | awk "{ print \$4 }")
        echo $card >unbind; echo $card >bind
        ip addr add $address dev $(ls $card/net); ip link set $(ls $card/net) up
    done; ip route add default via 10.42.0.1'
}

crash_and_start() { kill -KILL "$pid" && eventually has vms/g state failed && blixard start g; }

# Beta loses its vote for a while, because alpha alone would have no quorum.
lose_host_and_recover() {
    [ -z "$(value vms/g storage)" ] || return 0
    lose_host && delete_kept_volumes
}

# recover_and_undo yes|no: with no, it only tries the verb, which has no kept volumes to return to.
recover_and_undo() {
    [ "$1" = yes ] || { blixard vm undo-recovery g; return; }
    lose_host && blixard kill g && blixard vm undo-recovery g && blixard start g && delete_kept_volumes
}

delete_kept_volumes() {
    local kept
    for kept in $(value vms/g kept-volumes); do
        eventually has "volumes/$kept" state ready
        blixard volume set "$kept" protect=no && blixard volume delete "$kept" || return
    done
}

# Recovers the VM from beta, which then returns.
lose_host() {
    local kept
    has vms/g node beta || blixard migrate g || return
    # The plan exists only for this recovery.
    blixard risks accept no-longer-saved || return
    inside sync && blixard plan create walk "dir=$SCRATCH/backups" node=alpha vms=g && blixard plan run walk || return
    blixard node demote beta && eventually has . raft-voters 1 || return
    lab kill beta
    kill -KILL "$(value vms/g pid)" && eventually has nodes/beta state lost || return
    blixard node recover beta --host-off --mixed --yes && blixard plan delete walk && rm -r "$SCRATCH/backups" || return
    lab start beta
    for kept in volumes/*-kept; do eventually has "$kept" state ready; done
    blixard node promote beta && eventually has . raft-voters 2
}

restart_daemon() {
    local node
    node=$(value vms/g node)
    blixard node extend-lease "$node" for=20s >/dev/null || return
    lab kill "$node"
    lab start "$node"
    eventually cat sync
    eventually has_no_leaks
    if has vms/g state running; then eventually inside true; fi
}

# look TOKEN: prints what the model predicts, and anything that is wrong. Leaves the token in the guest's memory.
look() {
    local -A status
    local key rest words
    while read -r key rest; do status[$key]=$rest; done <vms/g/status
    echo "state ${status[state]}"
    words=$([[ ${status[volumes]} == *data* ]] && echo ' volume')
    echo "devices$words${status[nics]:+ card}${status[cdrom]:+ medium}"
    words=$(grep -q '^storage shared' "volumes/$volume/status" && echo ' volume')
    echo "shared${status[storage]:+ root}$words"
    awk 'NR > 1 && $1 !~ /^suspend/ { names = names " " $1 } END { print "snapshots" names }' vms/g/snapshots/list
    [ "${status[pid]:-$pid}" = "$pid" ] || echo new process
    pid=${status[pid]}
    # A command returns when all of its work is done.
    for key in operations next-start warning; do [ -z "${status[$key]}" ] || echo "$key ${status[$key]}"; done
    if [ "${status[state]}" = running ]; then look_inside "$1"; fi
    grep '^error ' vms/g/status "volumes/$volume/status"
    (PATIENCE=30 eventually has_no_leaks)
}

look_inside() {
    if [ "$image" = container ]; then
        inside 'found=$(echo $A $WORD $(cat /name name; stat -fc %t .; ps -o user,args | grep "^app "))
            [ "$found" = "1 sesame second second ef53 app sleep 1d" ] || echo service $found'
    fi
    inside "token=none; [ ! -e /dev/token ] || read token </dev/token; echo token \$token; echo $1 >/dev/token
        sum() { set -- \$(dd if=\$1 bs=256k count=1 iflag=direct 2>/dev/null | md5sum); echo \$1; }
        echo root \$(sum $root)
        [ ! -L $DATA ] || echo volume \$(sum $DATA) \$((\$(blockdev --getsize64 $DATA) >> 20))M
        for address in $(awk '$2 == "nic" { printf "%s ", $5 }' vms/g/devices); do
            ping -c 1 -W 10 -I \$address \${address%.*.*}.0.1 >/dev/null || echo \$address does not work
        done
        grep -qx 'id $(value vms/g id)' /n/blixard/self/status || echo its tree does not work
        set -- /sys/class/net/eth*; echo cards \$#"
}
