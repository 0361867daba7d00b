# Continues ceph-disks.sh.

# A VM's key opens its own disk, and its image for reading.
$ user=$(ceph auth ls 2>/dev/null | grep ^client.blixard-1-); key=$(ceph auth get-key $user)
$ try() { "$@" --name $user --key $key >/dev/null 2>&1 && echo yes || echo no; }
$ echo $(try rbd info $(disk_in_ceph a); try rbd export $base@base -; try rbd snap create $base@mine)
yes yes no
$ echo $(try rbd info $(disk_in_ceph b); try rados -p vms -N blixard ls; try ceph osd blocklist add 10.98.0.9)
no no no
$ (echo $key; cat $SCRATCH/ceph/key) | grep -rlsFf - /proc/[0-9]*/cmdline $SCRATCH/*/{data,*log*} $SCRATCH/*.log | grep -v '\.key$'
[exit 1]

$ ctl a 'snapshot name=one'; ctl a kill; boot a 2; ctl a 'set disk=12M'; blixard migrate a >/dev/null
$ rbd info $(disk_in_ceph a) | grep -o 'size 12 MiB'; ctl a 'clone snapshot=one name=c'; boot c 2; ctl a kill; boot a 3
size 12 MiB
$ ctl a kill; ctl b kill; blixard cat vms/a/disk >$SCRATCH/disk; ctl b 'set disk=12M'; cp $SCRATCH/disk vms/b/disk
$ cat sync vms/b/wait >/dev/null; boot b 4

# A disk takes its image along, live and stopped.
$ ctl c 'move storage=local'; ctl c kill; boot c 3; ctl c kill; ctl c 'move storage=fast'; boot c 4
$ blixard new vms name=d image=counter memory=64M disk=8M storage=local >/dev/null; boot d 1
$ ctl d 'move storage=fast'; ctl d snapshot; blixard migrate d >/dev/null; ctl d kill; boot d 2; clean_up

# So it does with its UEFI variables.
$ blixard image import ipxe /usr/lib/ipxe/ipxe.iso >/dev/null
$ blixard new vms name=e image=ipxe firmware=uefi memory=128M disk=8M $STORAGE >/dev/null
$ ctl e start; eventually grep -a BdsDxe vms/e/log; ctl e pause; vars() { blixard cat vms/e/efivars | md5sum; }; before=$(vars)
$ for to in local fast; do ctl e "move storage=$to"; [ "$(vars)" = "$before" ] || echo changed; done
$ ctl e resume; blixard migrate e >/dev/null; ctl e 'snapshot name=one'; ctl e 'revert name=one'; ctl e start
$ blixard cat vms/e/efivars | tr -d '\0' | grep -aom 1 BootOrder | head -1; clean_up; blixard image rm counter
BootOrder
$ eventually sh -c '! rbd namespace ls vms | grep .'; ceph auth ls 2>/dev/null | grep ^client.blixard-; blixard storage delete fast
[exit 1 0]
