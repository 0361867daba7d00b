#!/bin/sh
# Thaws a guest if the daemon dies, which closes the input. The output is the daemon's connection to qemu-guest-agent.
# It must stay open until the agent has answered: the agent reads no further request while it cannot write a reply.
# The next daemon cannot connect until this has ended, and then thaws the guest if it is still frozen.
id=$1
exec 3>&1

read -r _
seconds=0
while [ $((seconds += 1)) -le 600 ]; do
    # The first byte discards a partial request. Once QEMU has exited, SIGPIPE ends this script.
    printf '\377{"execute": "guest-fsfreeze-thaw"}{"execute": "guest-sync", "arguments": {"id": %s}}\n' "$id"
    # A shell cannot wait for a reply on a non-blocking socket.
    sleep 1
    head -c 1048576 <&3 | grep -q "$id" && exit
done
