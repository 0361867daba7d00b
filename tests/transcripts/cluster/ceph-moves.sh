# A guest writes while its disks move between every two storages.
$ blixard volume create data size=8M storage=local; launch db disk=16M storage=local node=beta
$ ctl db 'set node='; ctl db 'attach volume=data'; stamp db one; write_records db
$ tour() { for to in fast shared local shared fast local; do blixard vm move db storage=$to $1 || return; done; }
$ tour; tour volume=data

# The daemon dies before the decision, and again after it.
$ lab hold beta storage-move-report; echo 'move storage=fast' >vms/db/ctl; lab await; lab kill beta; lab release
$ lab start beta; cat vms/db/wait; value vms/db storage-name
running
fast
$ lab hold beta storage-move-switch; echo 'move storage=local' >vms/db/ctl; lab await; lab kill beta; lab release
$ lab start beta; cat vms/db/wait; value vms/db storage-name
running
local

# A cancel leaves the disk where it was.
$ lab hold beta storage-move-report; echo 'move storage=fast' >vms/db/ctl; lab await
$ echo cancel >operations/$(value vms/db operations)/ctl; lab release; cat vms/db/wait; value vms/db storage-name
running
local

# One snapshot and one migration cover disks of both kinds.
$ ctl db 'move storage=fast volume=data'; ctl db 'snapshot name=one'; ctl db 'migrate node=alpha'
$ ctl db 'move storage=fast'
blixard: ...snapshots cannot move...
[exit 1]
$ ctl db 'remove-snapshot name=one'; ctl db 'move storage=fast'; ctl db 'move storage=local volume=data'
$ ctl db 'snapshot name=two'; ctl db 'migrate node=beta'; ctl db 'remove-snapshot name=two'
$ count=$(guest db '[ ! -e /stopped ]; touch /stop; until cat /stopped 2>/dev/null; do sleep 1; done')

# QEMU dies after the decision.
$ lab hold beta storage-move-switch; echo 'move storage=local' >vms/db/ctl; lab await; echo kill >vms/db/ctl
$ eventually has vms/db state stopped; lab release; cat vms/db/wait
stopped
$ tour; tour volume=data; ctl db start; has_records db $count; stamps db
: one
data: data one
$ eventually has_no_leaks; rbd namespace ls vms

# A copy that a move has left behind is not taken for a missing disk.
$ ctl db kill; ctl db 'move storage=shared'; cp -a $SCRATCH/shared/vms $SCRATCH/stale; ctl db 'move storage=local'
$ cp -a $SCRATCH/stale/* $SCRATCH/shared/vms; rm $SCRATCH/*/data/vms/1/disk.qcow2; ctl db start >/dev/null
[exit 1]
$ ctl db 'move storage=shared' >/dev/null; ctl db start >/dev/null; value vms/db disk-missing
yes
[exit 1 1 0]
