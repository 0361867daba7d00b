$ launch dev disk=16M expires=1h allow=22
$ ctl dev 'snapshot name=warm memory=yes'; ctl dev 'set egress=none allow=80 iops=500 cpus=2'
blixard: warning: allow= of dev drops 22; allow+= adds to the...
blixard: warning: dev needs a restart for cpus=2...
$ blixard fork dev/warm disk=8M
blixard: ...needs at least 16M...
[exit 1]

# A fork has the hardware of the snapshot, and the source's current settings.
$ blixard fork dev/warm name=copy >/dev/null; grep -Eo '(cpus|allow|iops|egress)=[^ /]*' vms/copy/spec | xargs
cpus=1 allow=80 iops=500 egress=none

# The old deadline must not delete a restored disk.
$ blixard backup create dev $SCRATCH/backups >/dev/null 2>&1; blixard kill dev >/dev/null; grep -o expires= vms/dev/spec
expires=
$ blixard snapshot rm dev warm; blixard backup restore $SCRATCH/backups --replace >$SCRATCH/output 2>&1 || cat $SCRATCH/output
$ grep expires vms/dev/spec vms/dev/status; clean_up
[exit 1 0]
