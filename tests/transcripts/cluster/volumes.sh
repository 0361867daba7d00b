# Volumes without a running guest.
$ head -c 4M /dev/urandom >$SCRATCH/raw; blixard image import noise $SCRATCH/raw >/dev/null
$ holds() { cp volumes/$1/data $SCRATCH/out && qemu-img compare -q $SCRATCH/out $SCRATCH/raw || echo differs; }
$ blixard volume create first image=noise size=8M >/dev/null; holds first
$ blixard volume create second size=8M >/dev/null; cp $SCRATCH/out volumes/second/data; cat volumes/second/wait
ready
$ holds second
$ echo rubbish | fails cat 2>/dev/null >volumes/second/data; fails cat volumes/second/wait 2>/dev/null; holds second
$ rm -rf volumes 2>/dev/null; holds first
[exit 1 0]

$ blixard volume create first size=8M
...exists...
[exit 1]
$ blixard volume create a-name-that-is-no-serial size=8M
...20...
[exit 1]
$ blixard write volumes/first/ctl 'set size=4M'
...invalid...
[exit 1]

# A drain moves detached volumes.
$ old=$(value volumes/first node); echo drain >nodes/$old/ctl; eventually has nodes/$old schedule drained
$ grep -c $old volumes/list; holds first; holds second; echo undrain >nodes/$old/ctl
0
[exit 1 0]

# A volume has one VM, of its own owner, and outlives it.
$ blixard image import rescue /usr/lib/grub-rescue/grub-rescue-cdrom.iso >/dev/null
$ for vm in a b; do blixard new vms name=$vm image=rescue memory=64M disk=8M node=$old >/dev/null; done
$ ctl a 'attach volume=first'; ctl b 'attach volume=first'
...busy...
[exit 1]
$ blixard write volumes/first/ctl delete
...busy...
[exit 1]
$ blixard new users name=ann role=operator disk-max=10M >/dev/null; echo 'set owner=ann' >volumes/second/ctl
$ ctl a 'attach volume=second'
...ann...
[exit 1]
$ blixard write volumes/second/ctl 'set size=16M'
...quota...
[exit 1]
$ ctl a start; has volumes/first node $old && ctl a kill && ctl a 'snapshot name=s'
$ blixard volume create third from=a/s/first >/dev/null; holds third
$ echo delete >vms/a/ctl; eventually has volumes/first snapshots 0; holds first

$ ctl b 'set hardware=0'; ctl b start; ctl b 'attach volume=first'
...hardware=latest...
[exit 1]
$ ctl b kill; ctl b 'set hardware=latest'
$ for n in $(seq 17); do blixard volume create v$n size=1M >/dev/null; ctl b "attach volume=v$n"; done
...16...
[exit 1]

# No system runs in this guest, so nothing releases a device.
$ ctl b start; ctl b 'detach volume=v1'; cat vms/b/state; value volumes/v1 vm
blixard: warning: Blixard's agent does not run in b...
device-error ...release...
running
2
[exit 1 0]

# Backups in formats 3 and 2, which are never regenerated.
$ blixard backup restore $REPOSITORY/tests/releases/vm-backup-3 --backup volume_alone; cp volumes/alone/data $SCRATCH/out
blixard: restored volume_alone from volume_alone@20261228T132055.094Z...
alone
$ qemu-io -c 'read -qP 0 0 1M' -c 'read -qP 9 1M 4k' $SCRATCH/out; value volumes/alone iops
200
$ blixard backup restore $REPOSITORY/tests/releases/vm-backup-2 >/dev/null 2>&1; cp volumes/saved/data $SCRATCH/out
$ qemu-io -c 'read -qP 0 0 1M' -c 'read -qP 7 1M 4k' $SCRATCH/out; value volumes/saved iops; sha256sum <vms/old/tpm
100
9b49df1efa7dc85e...

# A refused restore leaves a missing volume findable. A restore of it spares the other disks.
$ backups=$SCRATCH/backups; ctl old 'attach volume=first'; blixard backup create old $backups >/dev/null; ctl old snapshot
$ files=$(find $SCRATCH -xdev -name $(value volumes/first directory))
$ lose() { mv $files $SCRATCH/lost; cat volumes/first/data 2>/dev/null; eventually has volumes/first state missing; }
$ lose; cat vms/old/wait >/dev/null; blixard backup restore $backups memory=1G; eventually has volumes/first state missing
blixard: volume 'saved' is not missing...
...keeps its attributes...
[exit 1 0]
$ mv $SCRATCH/lost $files; echo search >volumes/first/ctl; cat volumes/first/wait; value volumes/first snapshots
ready
1
$ lose; cat vms/old/wait >/dev/null; blixard backup restore $backups --missing >/dev/null; holds first
...'saved' is not missing...
blixard: restored volume_first from old@...
$ value vms/old snapshots
1

# Nor does it overwrite another volume, or leave an empty one behind.
$ ctl old 'detach volume=first'; blixard backup restore $backups --replace memory=1G; eventually has vms/old volumes saved
...--replace discards...
...the snapshots of VM old are set aside...
...keeps its attributes...
[exit 1 0]
$ ctl old 'attach volume=third serial=first'; blixard backup restore $backups --replace
...--replace discards...
...the snapshots of VM old are set aside...
...'third'...detach it first...
[exit 1]
$ clean_up
