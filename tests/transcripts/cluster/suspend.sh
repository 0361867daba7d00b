$ launch dev disk=8M node=beta $STORAGE; ctl dev 'set node='; blixard volume create data size=8M $STORAGE >/dev/null
$ ctl dev 'attach volume=data'; stamp dev one; start_counter dev; count dev
1
$ blixard suspend dev; lab qemu beta; echo "processes: $REPLY."; blixard stop dev
dev suspended
processes: .
dev suspended
$ for line in 'set cpus=2' 'detach volume=data' 'remove-snapshot name=suspend-1'; do ctl dev "$line"; done
blixard: ...its memory is saved with cpus=1; resume or kill it first...
blixard: ...its memory is saved with other volumes or NICs...
blixard: ...it has yet to resume from that snapshot...
[exit 1 1 1]

# Its daemon is killed, it is backed up, and a drain moves it.
$ lab kill beta; lab start beta; eventually blixard write vms/dev/ctl 'set note=up'; blixard backup create dev $SCRATCH/backups >/dev/null
$ echo drain >nodes/beta/ctl; eventually grep -w drained nodes/beta/status; echo undrain >nodes/beta/ctl; sleep 3
$ before=$(date +%s); blixard resume dev; value vms/dev node; count dev; [ $(guest dev 'date +%s') -ge $before ] || echo late
dev running
alpha
2
$ eventually has vms/dev snapshots ''; eventually has vms/dev operations ''; stamps dev
: one
data: data one

# A snapshot with memory migrates, and a revert goes back to both.
$ blixard snapshot create dev warm --memory; count dev; stamp dev two; blixard migrate dev
warm
3
beta
$ blixard snapshot revert dev warm; count dev; stamps dev
blixard: warning: this also reverts the volume data...
3
: one
data: data one
$ stamp dev three; copy=$(blixard fork dev/warm expire-volumes=no); count $copy; stamps $copy
3
: one
data: data one
$ ctl dev 'set cpus=2'; ctl dev 'revert name=warm'; ctl dev suspend
blixard: warning: dev needs a restart for cpus=2...
blixard: ...was saved with cpus=1; stop the VM to revert only its disks...
blixard: ...it needs a restart for cpus=2...
[exit 1 1]

# An expiry leaves the volumes.
$ echo 'set expires=1s' >vms/dev/ctl; eventually test ! -e vms/1/status; eventually has volumes/data state ready; clean_up
