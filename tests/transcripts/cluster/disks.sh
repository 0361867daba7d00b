# Three disks, one of them plugged into the running guest, go through a snapshot and a migration.
$ blixard volume create cold size=8M $STORAGE >/dev/null; blixard volume create hot size=12M $STORAGE >/dev/null
$ blixard new vms name=db image=tiny memory=128M disk=16M node=alpha $STORAGE
1
$ ctl db 'attach volume=cold'; ctl db start; guest db true; ctl db 'attach volume=hot'
$ guest db 'blockdev --getsize64 /dev/disk/by-id/virtio-hot'
12582912
$ stamp db one; ctl db 'snapshot name=one'; stamp db two
$ echo 'set size=20M iops=500' >volumes/hot/ctl; cat vms/db/wait
running
$ ctl db 'set node='; ctl db 'migrate node=beta'; value vms/db node
beta
$ guest db 'blockdev --getsize64 /dev/disk/by-id/virtio-hot'
20971520
$ stamps db
: two
cold: cold two
hot: hot two
$ stamp db three
$ lab kill beta; lab start beta
$ eventually guest db true; stamps db
: three
cold: cold three
hot: hot three
$ blixard backup create db $SCRATCH/backups >/dev/null; cat vms/db/wait
running
$ ctl db 'revert name=one'; ctl db start; stamps db
blixard: warning: this also reverts the volumes cold, hot...
: one
cold: cold one
hot: hot one

# A mounted volume stays.
$ guest db 'mkswap /dev/disk/by-id/virtio-cold >/dev/null; swapon /dev/disk/by-id/virtio-cold'
$ ctl db 'detach volume=cold'; value volumes/cold vm
device-error ...force=yes...
1
[exit 1 0]
$ guest db 'swapoff /dev/disk/by-id/virtio-cold'; stamp db four; ctl db 'detach volume=cold'

# After a migration, the disk behind the empty slot is still itself. The revert spares the detached volume.
$ ctl db 'migrate node=alpha'; stamps db
: four
hot: hot four
$ ctl db 'revert name=one'; ctl db start; guest db true; ctl db 'attach volume=cold'; stamps db
blixard: warning: this also reverts the volume hot...
blixard: warning: this neither reverts nor attaches the volume cold...
: one
cold: cold four
hot: hot one
$ ctl db 'remove-snapshot name=one'; blixard clone db twin >/dev/null; ctl twin start; stamps twin
: one
cold: cold four
hot: hot one

$ clean_up; blixard backup restore $SCRATCH/backups >/dev/null 2>&1; ctl db start; stamps db
: three
cold: cold three
hot: hot three
$ value volumes/hot iops
500
$ clean_up
