# Gamma is only cut off, and the admin is wrong about it. The fence ends one guest, and the other runs on.
$ blixard node cordon alpha beta; launch db disk=8M; blixard plan create often dir=$SCRATCH/backups node=beta every=1m keep-last=1 upkeep-every=1h
blixard: warning: damaged chunks would go unnoticed...
$ blixard launch tiny auto memory=128M disk=8M ha=restore max-loss=1h restore-after=20s 2>&1 | grep -c 'writes since the last backup.*quorum kills'
1
$ blixard node undrain beta; for vm in db auto; do stamp $vm one; done; blixard plan run often; blixard plan pause often; for vm in db auto; do stamp $vm two; done
blixard: warning: it is paused, and saves nothing...
$ old=$(value vms/db pid); lab partition gamma; eventually has nodes/gamma state lost; value vms/auto recovery; lab qemu gamma; test "$REPLY" = "$old "
waiting

# The recovery goes on without its client. Until the directory's lock is released, it cannot read its backup.
$ exec 8<$SCRATCH/backups/chunks; flock 8; echo recover vms=db host-off=yes >nodes/gamma/ctl
$ operation=operations/$(value vms/db operations); value $operation kind; echo cancel >$operation/ctl; cat $operation/wait; value vms/db recovery
recover
failed
failed
$ echo recover vms=db host-off=yes >nodes/gamma/ctl; value vms/db recovery
running
$ blixard node recover gamma --vm db >$SCRATCH/output 2>$SCRATCH/errors 8<&- & eventually grep -q '^db ' $SCRATCH/output; sleep 0.5; kill $!; fails wait $!; tail -1 $SCRATCH/errors
blixard: interrupted; the recovery goes on, and the same command waits for it again
$ exec 8<&-; blixard node recover gamma --vm db | tail -1; stamps db
db is running on beta, from db@...; kept volumes: db-root-kept
: one
$ eventually has vms/auto recovery done; stamps auto
: one

# The returning node ends its guest, and keeps that guest's disk.
$ kill -0 $old; lab heal; for vm in db auto; do eventually has volumes/$vm-root-kept state ready; done; lab qemu gamma; test -z "$REPLY"
$ for vm in db auto; do blixard cat volumes/$vm-root-kept/data >$SCRATCH/read; qemu-img convert $SCRATCH/read $SCRATCH/raw; head -1 $SCRATCH/raw; done; stamps db
two
two
: one
$ blixard volume set {db,auto}-root-kept protect=no; blixard plan delete often; clean_up
blixard: warning: no plan saves db, auto any longer...
