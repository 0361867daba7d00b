#!/bin/sh
# Ends the commit of a disk's active layer if the daemon dies, which closes the input. The output is the daemon's QMP
# connection, so the next daemon cannot connect until this has ended. If QEMU misses a command, that daemon ends the
# job.
job=$1 active_file=$2 lower_node=$3 upper_node=$4

# The first byte discards a partial command. QEMU drops the commands of a closed connection, and a shell cannot wait for
# the reply on a non-blocking socket.
send() {
    printf '\377{"execute": "%s", "arguments": {"id": "%s"}}\n' "$1" "$job"
    sleep 1
}

# shellcheck disable=SC3013 # dash, bash and busybox have it
is_active_file() { [ "$1" -ef "$active_file" ]; }

read -r _
if is_active_file "$lower_node"; then
    sync "${active_file%/*}" && send job-finalize
elif is_active_file "$upper_node"; then
    send job-cancel
    send job-dismiss
fi
