# Adds the storage `fast` for the transcript that follows. Ceph ends with the shell.
$ coproc CEPH { exec $REPOSITORY/tests/fixtures/ceph $SCRATCH/ceph 10.98.0.1; }; disown; head -1 <&${CEPH[0]}
ready
$ export CEPH_CONF=$SCRATCH/ceph/ceph.conf STORAGE=storage=fast; blixard secret set ceph-key <$SCRATCH/ceph/key
blixard: warning: the value ends with a newline...
$ blixard storage create fast pool=vms monitors=10.98.0.1 secret=ceph-key; value storage/fast health
healthy
