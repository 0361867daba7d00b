$ dir=$SCRATCH/shared/volumes; mkdir $dir; mount -t tmpfs -o size=2g,mode=711 tmpfs $dir; trap "umount -l $dir" EXIT

# Beta dies in the merge of a volume's layer. The guest starts on gamma before that merge has ended.
$ blixard volume create data size=8M >/dev/null; launch db disk=8M node=beta ha=restart; echo cordon >nodes/alpha/ctl
$ ctl db 'set node='; ctl db 'attach volume=data'; stamp db one; ctl db 'snapshot name=one'; stamp db two
$ ctl db 'snapshot name=two'; stamp db three
$ lab hold beta volume-report; echo 'remove-snapshot name=one' >vms/db/ctl; lab await
$ lab hold beta merge-copied; lab await; lab kill beta; lab hold gamma merge-copied; lab await
$ eventually has vms/db state running; value vms/db node; value volumes/data state
gamma
merging
$ lab release; cat volumes/data/wait; value volumes/data snapshots; stamps db
ready
1
: three
data: data three

# A start interrupts a merge that runs without a guest.
$ ctl db kill; lab hold gamma volume-report; echo 'remove-snapshot name=two' >vms/db/ctl; lab await
$ lab hold gamma merge-copied; lab await; echo start >vms/db/ctl; eventually has vms/db state running
$ lab release; cat volumes/data/wait; value volumes/data snapshots; stamps db
ready
0
: three
data: data three

# A full storage pauses the guest, which then repeats its writes.
$ guest db 'head -c 4000000 /dev/urandom >/noise'; mount -o remount,size=2m $dir
$ guest db 'setsid sh -c "sleep 1; dd if=/noise of=/dev/vdb bs=1M conv=fsync; touch /written" >/dev/null 2>&1 &'
$ eventually has vms/db state paused; mount -o remount,size=2g $dir; eventually guest db 'test -e /written'
$ guest db 'head -c 4000000 /dev/vdb | cmp - /noise'
$ lab start beta; clean_up
