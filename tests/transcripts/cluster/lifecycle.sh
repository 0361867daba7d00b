# One guest through each way of loading memory. After each load it resets a card: it loses one, or it reboots.
$ launch dev disk=8M node=alpha; ctl dev 'set node='; blixard volume create data size=8M >/dev/null
$ echo name=back network=10.71.0.0/24 >ipam/new; ctl dev 'add-nic name=back pool=back'; ctl dev 'attach volume=data'
$ stamp dev one; start_counter dev; count dev; ctl dev 'snapshot name=warm memory=yes'
1

# A fork maps the template, instead of loading all memory.
$ blixard fork dev/warm name=copy expire-volumes=yes >/dev/null; shares_memory copy

# An announcement can deadlock a guest that takes its link down. A fork's card gets only three configuration interrupts:
# for QEMU's own announcement at the load, and for the loss and the return of its carrier. A later resume adds none.
$ interrupts() { guest "$1" 'grep "$(basename $(readlink /sys/class/net/eth0/device))-config" /proc/interrupts' | awk '{ print $2 }'; }
$ first=$(interrupts copy); [ "$first" -le 3 ] || echo "$first"; ctl copy pause; ctl copy resume; echo $(($(interrupts copy) - first))
0
$ ctl copy 'remove-nic name=back'; count copy; ctl copy kill
2

# A guest that continues may be on another host now, so further announcements follow QEMU's own.
$ is_announced() { [ "$(interrupts "$1")" -ge 2 ]; }
$ blixard suspend dev; blixard resume dev; eventually is_announced dev; count dev; reset_cards dev; count dev
dev suspended
dev running
2
3
$ blixard snapshot revert dev warm; ctl dev 'remove-nic name=back'; count dev
blixard: warning: this also reverts the volume data...
2

# The target sends nothing for a guest that the source may still resume.
$ frames() { lab qemu beta; awk -v tap="$(grep -aoP 'ifname=\K[^,]*' /proc/${REPLY% }/cmdline):" '$1 == tap { print $3 }' /proc/${REPLY% }/net/dev; }
$ lab hold beta migration-received; echo migrate >vms/dev/ctl; lab await; sleep 1; frames; lab release; cat vms/dev/wait
0
running
$ value vms/dev node; count dev; reboot_guest dev; stamps dev; guest dev 'ping -c 1 10.42.0.1' >/dev/null
beta
3
: one
data: data one
$ clean_up
