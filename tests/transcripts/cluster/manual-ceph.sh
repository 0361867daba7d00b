# The tasks of docs/storage/ceph.md, and the move to Ceph in docs/storage/storage.md.
$ coproc CEPH { exec $REPOSITORY/tests/fixtures/ceph $SCRATCH/ceph 10.98.0.1; }; disown; head -1 <&${CEPH[0]}
ready
$ here='s/launch debian db/launch tiny db memory=128M disk=8M/; s/monitors=a,b,c/monitors=10.98.0.1/'

# The page creates the user that the fixture has added.
$ export CEPH_CONF=$SCRATCH/ceph/ceph.conf; ceph auth rm client.blixard 2>/dev/null
$ follow storage/ceph.md#add-a-ceph-pool-as-a-storage; value vms/db storage-name
fast
$ follow storage/ceph.md#find-out-why-the-storage-fails; grep '^health ' $SCRATCH/output
health healthy
$ blixard volume create data size=8M; blixard vm attach db volume=data; blixard rename db web
$ blixard set web ha=stay 2>/dev/null; blixard restart web --ready >/dev/null; blixard vm move web storage=shared
$ follow storage/storage.md#move-a-disk-to-another-storage
$ value vms/web storage-name; value volumes/data storage-name
fast
local
$ clean_up
