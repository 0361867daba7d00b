# Functions for the transcripts beside this file. They run in the tree of alpha; the other nodes are beta and gamma.
# shellcheck shell=bash

# lab REQUEST...: asks the test to inject a fault. Its function `inject` lists the requests.
lab() {
    echo "@lab $*"
    read -r <&9
    if [ "$1 ${2-}" = "start alpha" ]; then cd "$SCRATCH/alpha/n" || exit; fi
}

# ctl VM LINE: writes the line, waits for its work, and prints any error.
ctl() {
    blixard write "vms/$1/ctl" "$2" && cat "vms/$1/wait" >/dev/null && ! grep '^[a-z-]*error ' "vms/$1/status"
}

# call VM LINE: prints the reply, and fails unless it is done.
call() {
    local reply
    reply=$({ echo "$2" >&0; timeout 150 cat; } <>"vms/$1/call")
    echo "$reply"
    [ "${reply##*$'\n'}" = 'done' ]
}

# value OBJECT KEY
value() { sed -n "s/^$2 //p" "$1/status"; }

# guest VM SCRIPT
guest() { timeout 120 cat "vms/$1/ready" >/dev/null && blixard exec -n "$1" -- sh -ec "$2"; }

# eventually COMMAND...: ends the transcript if the command does not come to succeed.
eventually() {
    local deadline=$((SECONDS + ${PATIENCE:-120}))
    until "$@" >/dev/null 2>&1; do
        [ $SECONDS -lt $deadline ] || { echo "never true: $*"; "$@"; grep '^[a-z-]*error ' -- */*/status; exit 1; }
        sleep 0.3
    done
}

has() { [ "$(value "$1" "$2")" = "$3" ]; }

launch() {
    blixard launch tiny "$1" memory=128M "${@:2}" >/dev/null 2>"$SCRATCH/launch" || { cat "$SCRATCH/launch"; kill $$; }
}

# stamp VM TEXT: writes each disk's serial and the text to that disk.
stamp() {
    guest "$1" "cd /sys/block; for d in vd*; do
        echo \$(cat \$d/serial) $2 | dd of=/dev/\$d conv=sync,fsync 2>/dev/null; done"
}

# stamps VM: prints each disk's serial and what is on the disk.
stamps() {
    guest "$1" "cd /sys/block; for d in vd*; do
        echo \$(cat \$d/serial): \$(dd if=/dev/\$d count=1 iflag=direct 2>/dev/null | tr -d '\\0'); done | sort"
}

# tpm VM HEX: sends a command to the guest's TPM, and prints the response code and what follows it.
tpm() {
    guest "$1" "echo $2 | xxd -r -p >/command; exec 3<>/dev/tpm0; dd if=/command >&3 2>/dev/null
        dd count=1 <&3 2>/dev/null | xxd -p -c 64" | cut -c 13-
}
EMPTY_PASSWORD=00000009400000090000000000
tpm_define() { tpm "$1" "80020000002d0000012a40000001${EMPTY_PASSWORD}0000000e01500016000b0002000200000004"; }
tpm_write() { tpm "$1" "800200000027000001374000000101500016${EMPTY_PASSWORD}0004${2}0000"; }
tpm_read() { tpm "$1" "8002000000230000014e4000000101500016${EMPTY_PASSWORD}00040000" | cut -c 21-28; }

# vnc VM ARGUMENT...: runs vncdotool through `blixard console --vnc`.
vnc() {
    blixard console "$1" --vnc=5999 >/dev/null 2>&1 &
    eventually grep -q ':176F 00000000:0000 0A' /proc/net/tcp
    "${PYTHON%/*}/vncdo" --timeout 120 --delay 50 --server 127.0.0.1::5999 "${@:2}"
    local status=$?
    eventually sh -c "! grep ':176F 0100007F:.... 0[18]' /proc/net/tcp"
    kill $!
    wait $! 2>/dev/null
    return $status
}

has_no_leaks() { ! grep . nodes/*/leaks; }

# Deletes every VM and volume, and prints what is left of them.
clean_up() {
    local path errors
    for path in vms/[0-9]*; do
        [ -e "$path" ] || continue
        # A kill warns if the VM happens to be asleep.
        errors=$(blixard kill "${path#*/}" 2>&1 >/dev/null) || { echo "$errors"; return 1; }
        echo delete >"$path/ctl" || return
        eventually test ! -e "$path/status"
    done
    for path in volumes/*/ctl; do [ ! -e "$path" ] || echo delete >"$path" || return; done
    eventually has_no_leaks
}

# as USER ARGUMENT...: runs blixard as an operator, who is added at the first use.
as() {
    [ -e "$SCRATCH/$1.pem" ] || blixard user create "$1" role=operator --out "$SCRATCH/$1.pem" >/dev/null
    blixard --at 10.98.0.1 --identity "$SCRATCH/$1.pem" "${@:2}"
}

# scribble VM MIB...: overwrites 64K at these offsets of each disk with random bytes.
scribble() {
    guest "$1" "for d in /dev/vd?; do for at in ${*:2}; do
        dd if=/dev/urandom of=\$d bs=64k count=1 seek=\$((at * 16)) conv=fsync 2>/dev/null; done; done"
}

# sums VM: prints the checksum of each disk.
sums() { guest "$1" 'echo 3 >/proc/sys/vm/drop_caches; md5sum /dev/vd? | cut -c -32 | sort'; }

# write_records VM: keeps writing numbered, synced sectors, and prints each number on the console afterwards.
write_records() {
    guest "$1" "setsid sh -c 'n=1; while echo \$n | dd of=/dev/vda seek=\$n conv=sync,fsync && [ ! -e /stop ]; do
        echo record \$n. >/dev/console; n=\$((n + 1)); usleep 50000; done; echo \$n >/stopped' >/dev/null 2>&1 &"
}

# has_records VM COUNT: checks that the first so many records are on the disk.
has_records() {
    guest "$1" "dd if=/dev/vda skip=1 count=$2 2>/dev/null | tr -d '\\0'" | cmp - <(seq "$2")
}

# documented PAGE[#ANCHOR] [NUMBER]: prints the indented blocks of a section of the manual, each followed by an empty
# line. With a number it prints only that block, counted from the heading on, also beyond its section.
documented() {
    awk -v RS= -v anchor="$(cut -s -d '#' -f 2 <<<"$1")" -v wanted="${2-}" '
        /^#+ / {
            heading = tolower($0); sub(/^#+ /, "", heading); gsub(/[^a-z0-9 _-]/, "", heading); gsub(/ /, "-", heading)
            if (has_begun && wanted == "") exit
        }
        anchor == "" || heading == anchor { has_begun = 1 }
        has_begun && /^    / && (++seen == wanted || wanted == "") { print $0 "\n" }' "$REPOSITORY/docs/${1%#*}"
}

# commands_of PAGE#ANCHOR [NUMBER]: prints those blocks as a script. A block with prompts also shows output, which is
# left out.
commands_of() {
    documented "$@" | awk '
        !is_in_block { has_prompts = /^    \$ / }
        { is_in_block = NF > 0; sub(/^    /, "") }
        !has_prompts || continues || sub(/^\$ /, "") { print; continues = /[\\|]$/ }'
}

# follow PAGE#ANCHOR [NUMBER...]: runs a section's blocks, or those with these numbers, in $SCRATCH/home. The sed script
# $here adapts them to the test. What they print is in $SCRATCH/output.
follow() {
    local number
    {
        [ $# -gt 1 ] || commands_of "$1"
        for number in "${@:2}"; do commands_of "$1" "$number"; done
    } | sed "${here-}; s|/n/blixard|$SCRATCH/alpha/n|g" >"$SCRATCH/script"
    grep -q . "$SCRATCH/script" || { echo "no commands in $*"; return 1; }
    mkdir -p "$SCRATCH/home"
    if ! env -C "$SCRATCH/home" -u BASH_ENV timeout 300 bash -e -o pipefail "$SCRATCH/script" </dev/null \
        >"$SCRATCH/output" 2>&1; then
        echo "failed: $*"
        cat "$SCRATCH/script" "$SCRATCH/output"
        return 1
    fi
}

# disk_in_ceph VM: prints the RBD image.
disk_in_ceph() { echo "vms/$(rbd namespace ls vms | grep -o "^vm-$(value "vms/$1" id)-[^ ]*")/disk"; }

# qemu_status DIRECTORY: asks a QEMU whose daemon is dead for its state.
qemu_status() { echo '{"execute": "qmp_capabilities"} {"execute": "query-status"}' | socat - "UNIX:$1/qmp,shut-none"; }

# start_counter VM: starts a process that has a number only in its memory.
start_counter() {
    guest "$1" "mkfifo /dev/count /dev/counted; setsid sh -c 'n=0; while read -r _ </dev/count; do echo \$((n += 1)) >/dev/counted
        done' >/dev/null 2>&1 &"
}

# count VM: has that process add one, and prints the number.
count() { guest "$1" 'echo >/dev/count; cat /dev/counted'; }

# shares_memory VM: checks that a fork maps its snapshot's template.
shares_memory() { grep -q memfd:template "/proc/$(value "vms/$1" pid)/maps"; }

# reset_cards VM: has the guest reset its network cards, which lose their addresses.
reset_cards() { guest "$1" 'rmmod virtio_net; insmod /lib/modules/virtio_net.ko'; }

# reboot_guest VM: reboots it from inside, and checks that its QEMU survives.
reboot_guest() {
    local pid
    pid=$(value "vms/$1" pid)
    guest "$1" "touch /old-boot; setsid sh -c 'sleep 1; reboot -f' >/dev/null 2>&1 &" || return
    eventually guest "$1" 'test ! -e /old-boot'
    has "vms/$1" pid "$pid"
}

# files_of vms/NAME|volumes/NAME: prints the directory of a local disk.
files_of() {
    local name
    if [[ $1 == vms/* ]]; then name=$(value "$1" id); else name=$(value "$1" directory); fi
    echo "$SCRATCH/$(value "$1" node)/data/${1%/*}/$name"
}

# image_of vms/NAME|volumes/NAME: prints the file of the tree that has its disk.
image_of() { if [[ $1 == vms/* ]]; then echo "$1/disk"; else echo "$1/data"; fi; }

# set_byte vms/NAME|volumes/NAME NUMBER: fills the start of a disk of 2M. A VM's files change in place, as under a guest.
set_byte() {
    cat sync "$1/wait" >/dev/null
    if has "$1" state stopped || [ -n "$(value "$1" vm)" ]; then
        qemu-io -c "write -q -P $2 0 64k" "$(files_of "$1")/disk.qcow2"
    else
        qemu-img create -q -f qcow2 "$SCRATCH/new" 2M && qemu-io -c "write -q -P $2 0 64k" "$SCRATCH/new" &&
            cat "$SCRATCH/new" >"$(image_of "$1")" && cat sync "$1/wait" >/dev/null
    fi
}

# bytes_of vms/NAME|volumes/NAME...: prints the first byte of each disk.
bytes_of() {
    local disk
    for disk; do
        cat "$disk/wait" >/dev/null && blixard cat "$(image_of "$disk")" >"$SCRATCH/read" &&
            qemu-img convert "$SCRATCH/read" "$SCRATCH/raw" && od -An -tu1 -N1 "$SCRATCH/raw" || echo unreadable
    done | xargs
}

# new_vm NAME NUMBER ATTRIBUTE... and new_volume NAME NUMBER: create a disk with this first byte.
new_vm() { blixard new vms "name=$1" image=tiny memory=64M disk=2M "${@:3}" >/dev/null && set_byte "vms/$1" "$2"; }
new_volume() { blixard volume create "$1" size=2M && set_byte "volumes/$1" "$2"; }
