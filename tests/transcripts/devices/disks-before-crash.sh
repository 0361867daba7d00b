# Three disks, one of them plugged into the running guest, go through a snapshot and a migration.
$ blixard volume create cold size=8M >/dev/null; blixard volume create hot size=12M >/dev/null
$ blixard new vms name=db image=tiny memory=128M disk=16M node=alpha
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
