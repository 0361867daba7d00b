$ ceph-authtool --gen-print-key | blixard secret set wrong 2>/dev/null; echo nonsense | blixard secret set malformed 2>/dev/null
$ try() { blixard storage create bad "$@"; blixard storage delete bad; }
$ try pool=vms monitors=10.98.0.1 secret=wrong; try pool=vms monitors=10.98.0.1 secret=malformed
blixard: ...rejects the key...
blixard: ...'ceph auth get-key'
$ try pool=none monitors=10.98.0.1 secret=ceph-key; try pool=vms monitors=10.98.0.2 secret=ceph-key
blixard: ...Ceph has no pool 'none'
blixard: ...cannot connect to the monitors 10.98.0.2...
$ launch db disk=32M node=alpha $STORAGE; stamp db one; blixard storage delete fast; blixard secret rm ceph-key
blixard: ...it has 1 disks...
blixard: ...busy...
[exit 1 1]

# A hung Ceph holds up only the guests that use it.
$ write_records db; eventually grep -a 'record 5\.' vms/db/log; kill -STOP $(<$SCRATCH/ceph/osd.pid)
$ echo 'snapshot name=hung' >vms/db/ctl; eventually has storage/fast health unhealthy; value storage/fast error
on alpha: Ceph did not respond within 10s
$ launch other disk=8M storage=local node=alpha; ctl other snapshot; ctl other kill; value . storage-degraded
1
$ kill -CONT $(<$SCRATCH/ceph/osd.pid); eventually has storage/fast health healthy; cat vms/db/wait
running

# So does a full pool.
$ ceph osd pool set-quota vms max_bytes 1 2>/dev/null; eventually grep "pool 'vms' is full" storage/fast/status
$ eventually has storage/fast health unhealthy; blixard volume create data size=8M $STORAGE
blixard: ...'blixard storage list'
[exit 1]
$ ceph osd pool set-quota vms max_bytes 0 2>/dev/null; eventually has storage/fast health healthy
$ has_records db $(guest db '[ ! -e /stopped ]; touch /stop; until cat /stopped 2>/dev/null; do sleep 1; done')

# A restored cluster finds the disks, and their newer snapshots.
$ blixard volume create data size=8M $STORAGE; ctl db 'attach volume=data'; blixard cat backup >$SCRATCH/cluster
$ blixard cluster key export --out $SCRATCH/key >/dev/null; stamp db two; ctl db snapshot; stamp db three; ctl db kill
$ lab kill beta; lab kill alpha; cd $SCRATCH/alpha; mv data old
$ blixard cluster restore ../cluster --key ../key --node alpha --advertise 10.98.0.1 >/dev/null 2>&1; lab start alpha
$ eventually has volumes/data state ready; eventually compgen -G 'vms/db/snapshots/found-*'; ctl db start; stamps db
: three
data: data three

# A disk that someone has removed is not replaced with an empty one.
$ blixard backup create db $SCRATCH/backups >/dev/null; ctl db kill; disk=$(disk_in_ceph db)
$ (rbd snap purge $disk; eventually rbd rm $disk) 2>/dev/null; ctl db start >/dev/null; value vms/db disk-missing
yes
[exit 1 0]
$ blixard backup restore $SCRATCH/backups --backup db >/dev/null 2>&1; ctl db start; stamps db
: three
data: data three

# Debian's libraries do not know the newer type of key.
$ (printf '\2\0\0\0\0\0\0\0\0\0\40\0'; head -c 32 /dev/zero) | base64 | blixard secret set newer-key
$ blixard storage create newer pool=vms monitors=10.98.0.1 secret=newer-key; blixard storage delete newer
blixard: ...aes256k...auth_preferred_cipher aes...
[exit 1 0]

# The pool is lost. A plan saves the rest, and the VM is restored on another storage.
$ kill -KILL $(cat $SCRATCH/ceph/*.pid); eventually has storage/fast health unhealthy
$ blixard plan create nightly dir=$SCRATCH/plan vms=db; blixard plan run nightly; ls $SCRATCH/plan/clusters; rmdir backups/nightly
blixard: vm 1: ...storage 'fast' cannot be used...
nightly-...
[exit 1 0]
$ ctl db kill >/dev/null; blixard storage forget fast; for disk in '' volume=data; do blixard vm move db storage=local $disk; done
blixard: forgetting storage fast:
  VMs whose disks and snapshots are given up (1): db
  volumes that are given up (1): data
$ blixard backup restore $SCRATCH/backups --backup db >/dev/null 2>&1; ctl db start; stamps db; blixard storage delete fast; clean_up
: three
data: data three
