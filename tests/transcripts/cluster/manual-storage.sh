# The tasks of docs/storage/snapshots.md, volumes.md and storage.md, and of docs/vms/vm-operations.md.
$ here='s/launch debian db/launch tiny db memory=128M disk=8M/; s/\(size=[12]0\)0G/\1M/'; home=$SCRATCH/home
$ follow storage/storage.md#choose-a-storage-for-a-disk; head -n 1 $SCRATCH/output; value vms/db storage-name
name    driver  health   default  disks  allocated  used  size
shared

$ launch web disk=8M storage=local; on_disk() { guest $1 "mount /dev/vda /mnt; cd /mnt; $2; cd /; umount /mnt"; }
$ guest web 'mke2fs /dev/vda >/dev/null; mkdir -p /mnt'; on_disk web 'mkdir etc; echo old >etc/app.conf'
$ follow storage/snapshots.md#take-a-snapshot; cat $SCRATCH/output
before-upgrade
name            state  created                   origin  frozen  disk  stored  id  memory  image  note
before-upgrade  ready  ...  user    ...  PostgreSQL 15
$ on_disk web 'echo new >etc/app.conf'; follow storage/snapshots.md#revert-to-a-snapshot; cat $home/app.conf
old
$ guest web 'mkdir -p /mnt'; on_disk web 'cat etc/app.conf'
old
$ follow storage/snapshots.md#take-snapshots-on-a-schedule; grep -o snapshot-keep=28 vms/web/spec
snapshot-keep=28
$ follow storage/snapshots.md#clone-a-vm; value vms/web2 state; blixard delete --force web2
running
$ follow storage/snapshots.md#make-an-image-from-a-snapshot; value images/golden state
ready
$ blixard cat images/golden/data >$home/golden; qemu-img compare $home/golden $home/web.qcow2
Images are identical.
$ follow storage/snapshots.md#delete-a-snapshot; eventually has vms/web snapshots ''
$ follow storage/snapshots.md#find-out-why-a-disk-job-failed; grep ^name $SCRATCH/output
name web

# The failpoint holds a snapshot at a step where it can still be cancelled.
$ lab hold $(value vms/web node) disk-job-prepared; echo snapshot name=held >vms/web/ctl; lab await
$ here+="; s/\b12\b/$(value vms/web operations)/"; follow vms/vm-operations.md#see-what-is-running
$ grep -e ^id -e running $SCRATCH/output | tr -s ' '
id kind state vm node started volume
... snapshot running ...
$ follow vms/vm-operations.md#cancel-an-operation; lab release
$ follow vms/vm-operations.md#wait-for-an-operation; sed -n '1p; /^error/p' $SCRATCH/output
failed
error ...cancel...

# tiny has no udev, and its mke2fs has no other names.
$ guest db 'mkdir -p /dev/disk/by-id; ln -s /dev/vdb /dev/disk/by-id/virtio-data'
$ printf '#!/bin/sh\nuntil test -e $1; do sleep 0.1; done; mke2fs $1\n' >$home/mkfs.ext4; chmod +x $home/mkfs.ext4
$ blixard cp $home/mkfs.ext4 db:/bin/
$ follow storage/volumes.md#create-and-attach-a-volume; guest db 'cat /sys/block/vdb/serial; echo'
data
$ follow storage/volumes.md#grow-a-volume; eventually guest db 'grep -x 40960 /sys/block/vdb/size'
$ blixard vm detach db volume=data; here='s/^grep/! &/' follow storage/volumes.md#export-or-replace-a-volumes-contents
$ qemu-img info $home/data.qcow2 | grep -o 'virtual size: 20 MiB'
virtual size: 20 MiB
$ blixard vm attach db volume=data; follow storage/volumes.md#detach-or-delete-a-volume
$ eventually test ! -e volumes/data

$ blixard volume create data size=2M storage=local; set_byte volumes/data 7; files=$(files_of volumes/data)
$ mv $files $SCRATCH/lost; fails cat volumes/data/data 2>/dev/null; eventually has volumes/data state missing
$ mv $SCRATCH/lost $files; follow storage/volumes.md#recover-a-missing-volume; cat volumes/data/wait >/dev/null; bytes_of volumes/data
7
$ clean_up
