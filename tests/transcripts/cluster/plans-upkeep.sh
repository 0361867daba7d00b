# Continues plans.sh.

# Later runs follow writes, zeros, snapshots, reverts and migrations. A full backup has the same indexes.
$ indexes() { tail -n +2 $(ls $1/manifests/db@* | tail -1) | jq '.disk, .volumes'; }
$ run() { blixard plan run nightly && blixard backup create db $SCRATCH/full >/dev/null && diff <(indexes $dir) <(indexes $SCRATCH/full); }
$ scribble db 2; ctl db 'snapshot name=one'; scribble db 5; guest db 'dd if=/dev/zero of=/dev/vda bs=1M seek=1 count=1 conv=fsync 2>/dev/null'; run
$ ctl db 'revert name=one'; ctl db start; scribble db 6; run
blixard: warning: this also reverts the volume data...
$ scribble db 7; ctl db 'remove-snapshot name=one'; ctl db 'set node='; ctl db 'migrate node=beta'; scribble db 4; run
$ ls $dir/manifests | cut -d@ -f1 | xargs; ls $dir/clusters | wc -l; restic snapshots --json | jq length
db db volume_spare volume_spare
2
1

# An incremental run does not read an unchanged chunk. A verification does, and the next run repairs it.
$ chunk=$( (echo one; cat /dev/zero) | head -c 1M | sha256sum | cut -c -64); echo damage >$dir/chunks/${chunk::2}/$chunk
$ blixard plan run nightly; value backups/nightly offsite-held; blixard plan verify nightly; value . backups-failed
1
blixard: ...is damaged...
1
[exit 1 0]
$ blixard plan run nightly; blixard plan verify nightly; value backups/nightly offsite-held
0

# Only its owner and admins see a VM's backups.
$ before=$(sums db); scribble db 3; ctl db kill; as bob backup list --plan nightly | wc -l
1
$ as bob backup restore --plan nightly --backup db --name stolen
blixard: the backup 'db' was not found...
[exit 1]
$ as ann backup restore --plan nightly --backup db --replace; ctl db start; diff <(sums db) - <<<$before
blixard: warning: --replace discards the present data on the disk of VM db...
blixard: restored db from db@...
1
$ as ann backup restore --plan nightly --backup db --name twin memory=64M node= 2>/dev/null; value vms/twin memory
2
64M
$ as ann backup restore --plan nightly --backup volume_spare --name copy; ctl db 'attach volume=copy'; stamps db | grep copy
blixard: restored volume_spare from volume_spare@...
copy
copy: spare one

# Its owner can also save it between runs.
$ ctl db 'detach volume=copy'; as bob backup create db nightly --plan 2>/dev/null || echo refused
refused
$ saved=$(as ann backup create db nightly --plan); as ann backup list --plan nightly | grep -c "^$saved "
1
$ grep -c "^$saved  *vms/$(readlink vms/db)$" backups/nightly/originals
1
$ for run in 1 2; do blixard plan run nightly; done; grep -c "^$saved " backups/nightly/list
1

# With background=yes, the node does not need its client. Others neither see nor cancel the request.
$ request() { awk -v RS= "/^request $1\n/" backups/nightly/requests; }; is() { request $1 | grep -x "state $2"; }
$ ask() { as ann write backups/nightly/$1 "$2 background=yes" >/dev/null; }; ask save vm=db; eventually is 1 done; request 1 | tail -5
phase copying
done-bytes 8388608
total-bytes 8388608
state done
result db@...Z
$ scribble db 3; ask restore 'backup=db replace=yes restart=db'; eventually is 2 done; diff <(sums db) - <<<$before
$ exec 7<$dir/chunks; flock 7; ask restore 'backup=db name=a'; ask restore 'backup=db name=b'; as bob cat backups/nightly/requests
$ fails as bob write backups/nightly/requests cancel=3; fails as bob write backups/nightly/restore 'backup=db replace=yes restart=db background=yes'
blixard: ...request 3 was not found...
blixard: ...no permission...
$ as ann write backups/nightly/requests cancel=3 >/dev/null; eventually grep cancelled $SCRATCH/beta/data/backup-requests
$ lab kill beta; exec 7<&-; lab start beta; eventually is 4 failed; eventually has nodes/beta state up; grep ^error backups/nightly/requests
error it was cancelled
error its node was restarted...

# A mistake in the request does not stop the VM, and neither does a damaged backup.
$ ctl db start; ask restore 'backup=typo replace=yes restart=db'; eventually is 5 failed; request 5 | grep ^phase; value vms/db state
phase preparing
running
$ file=$dir/chunks/${chunk::2}/$chunk; cp $file $SCRATCH/chunk; echo damage >$file; ask restore 'backup=db replace=yes restart=db'
$ eventually is 6 failed; request 6 | grep ^error; value vms/db state; cp $SCRATCH/chunk $file
error ...damaged...
running

# A sleeper shuts down for the restore of its volume, and then runs. A second restore is refused meanwhile.
$ blixard set db idle=10s; eventually has vms/db state asleep; exec 7<$dir/chunks; flock 7
$ ask restore 'backup=volume_data replace=yes restart=db'; fails ask restore 'backup=db replace=yes restart=db'; exec 7<&-
blixard: ...another request is restoring this VM...
$ eventually is 7 '\(done\|failed\)'; request 7 | grep '^state\|^error'
state done
$ blixard set db idle=0; guest db true

# An emptied directory does not expire the off-site copy, from which one VM is fetched.
$ clean_up; rm -r $dir/*; old=$(restic snapshots --json | jq -r '.[0].id'); blixard plan run nightly
$ value backups/nightly offsite-held; blixard backup fetch $RESTIC_REPOSITORY $SCRATCH/one --backup db --snapshot $old
1
.../one/manifests/db@...Z
$ blixard backup prune $SCRATCH/one; blixard backup restore $SCRATCH/one >/dev/null; ctl db start; diff <(sums db) - <<<$before
freed-bytes 0
blixard: restored db from db@...

# A directory that was made by hand is pruned by a command.
$ blixard backup prune $SCRATCH/full --keep-last 1 | grep -v 'bytes 0'; blixard backup verify $SCRATCH/full; clean_up
expired db@...
expired db@...
freed-bytes ...
db@... ok
