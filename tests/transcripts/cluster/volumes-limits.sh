# A limit survives a migration. It is a lower bound on the time, which no load can break.
$ blixard volume create data size=64M iops=10 >/dev/null; launch db disk=8M node=alpha bandwidth=1M
$ ctl db 'attach volume=data'; ctl db 'set node='; ctl db 'migrate node=beta'
$ throttled() { guest db "timeout 2 dd of=/dev/null iflag=direct $*" >/dev/null 2>&1; [ $? = 143 ] || echo "no limit: $*"; }
$ throttled if=/dev/vdb bs=4k count=100; throttled if=/dev/vda bs=64k
$ echo 'set iops=0' >volumes/data/ctl; ctl db 'set bandwidth=0'; guest db 'dd if=/dev/vdb of=/dev/null iflag=direct bs=4k count=5000'
5000+0 records in
...

$ stamp db one; ctl db 'detach volume=data'; ctl db 'migrate node=alpha'; value volumes/data node
beta

# A full disk delays a move, and loses nothing.
$ dir=$SCRATCH/alpha/data/volumes; mkdir -p $dir; mount -t tmpfs -o size=4k tmpfs $dir
$ echo 'attach volume=data' >vms/db/ctl; eventually grep -i 'no space' volumes/data/status
$ umount -l $dir; cat vms/db/wait; stamps db
running
: one
data: data one
$ clean_up
