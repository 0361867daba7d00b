$ launch dev disk=16M expires=1h; ctl dev 'snapshot name=warm memory=yes'; ctl dev 'set egress=none'
$ blixard fork dev/warm disk=8M
blixard: ...needs at least 16M...
$ blixard fork dev/warm name=copy >/dev/null; grep -o egress=none vms/copy/spec
egress=none

# The old deadline must not delete a restored disk.
$ blixard backup dev $SCRATCH/backups >/dev/null 2>&1; blixard kill dev >/dev/null; grep -o expires= vms/dev/spec
expires=
$ blixard snapshot rm dev warm; blixard restore-vm $SCRATCH/backups --replace >$SCRATCH/output 2>&1 || cat $SCRATCH/output
$ grep expires vms/dev/spec vms/dev/status; clean_up
