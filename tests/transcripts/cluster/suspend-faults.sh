$ mount -t tmpfs -o size=2g tmpfs $SCRATCH/alpha/data/vms; trap "umount -l $SCRATCH/alpha/data/vms" EXIT; dir=$SCRATCH/alpha/data/vms/1
$ launch dev disk=8M; start_counter dev; restart() { lab await; lab kill alpha; lab release; lab start alpha; cat vms/dev/wait; }

# The disk fills up, and the daemon dies during a save and during a load.
$ mount -o remount,size=1040m ${dir%/*}; blixard suspend dev; count dev; ls $dir | grep layer; mount -o remount,size=2g ${dir%/*}
blixard: VM dev is running: ...suspending failed: no space left...
1
[exit 1 1 0]
$ lab hold alpha memory-saved; echo suspend >vms/dev/ctl; restart; value vms/dev disk-job-error; count dev
running
suspending failed: it was interrupted...
2
$ ctl dev suspend; lab hold alpha memory-loaded; echo resume >vms/dev/ctl; restart; count dev
running
3

# A resume is not reported as done while it would refuse the next command.
$ ctl dev suspend; lab hold alpha merge-joined; echo resume >vms/dev/ctl; lab await; eventually has vms/dev guest ready
$ timeout 1 cat vms/dev/ready; lab release; cat vms/dev/ready; ctl dev suspend; ctl dev resume
ready
[exit 124 0]
$ ctl dev suspend; lab hold alpha memory-loaded; echo resume >vms/dev/ctl; lab await; blixard stop dev; lab release
dev suspended

# Damaged memory, and a disk that has changed, are never resumed.
$ cp $dir/*.memory $SCRATCH/good; echo damage | dd of=$(echo $dir/*.memory) bs=1M seek=20 conv=notrunc status=none; blixard resume dev
blixard: ...its saved memory cannot be loaded: it is damaged...
[exit 1]
$ cat $SCRATCH/good >$(echo $dir/*.memory); blixard resume dev; count dev
dev running
4
$ ctl dev suspend; qemu-io -c 'write 1M 512' $dir/disk.qcow2 >/dev/null; blixard start dev
blixard: ...its disk has changed since...
[exit 1]
$ blixard kill dev; blixard start dev; guest dev 'test ! -e /dev/count'; ls $dir | grep layer
blixard: warning: this discards the saved memory of dev...
dev stopped
dev running
[exit 1]
$ ctl dev 'snapshot name=warm memory=yes'; echo damage >>$(echo $dir/*.memory); blixard fork dev/warm --count 2
blixard: ...it is damaged...the forks are deleted...
[exit 1]
$ eventually awk 'END { exit NR != 2 }' vms/list; ctl dev 'revert name=warm'; blixard start dev
disk-job-error ...it is damaged...stop the VM to revert only its disks
dev running
[exit 1 0]

# Quotas count saved memory, and every fork.
$ as ann launch tiny own memory=128M disk=8M >/dev/null 2>&1; echo 'set disk-max=100M' >users/ann/ctl; as ann suspend own
blixard: ...over quota...
[exit 1]
$ echo 'set disk-max=1G memory-max=256M' >users/ann/ctl; as ann snapshot create own warm --memory; as ann fork own/warm --count 2
warm
blixard: ...over quota...
[exit 1]
$ blixard image import grub /usr/lib/grub-rescue/grub-rescue-cdrom.iso; blixard launch grub silent memory=128M disk=8M --no-wait >/dev/null
blixard: warning: every operator can boot 'grub' and read its files...
ready
$ cat vms/silent/wait; ctl silent suspend; ctl silent resume; ctl silent 'snapshot name=warm memory=yes'; blixard fork silent/warm
running
blixard: ...was taken without a guest agent...
[exit 1]
$ clean_up
