$ nas=$SCRATCH/nas dir=$SCRATCH/nas/vms; mkdir $nas; mount -t tmpfs -o size=64m tmpfs $nas; trap "umount -ql $nas" EXIT
$ launch db disk=32M node=alpha tags=prod; scribble db 1 2; blixard backup create db $dir >/dev/null; by_hand=$(ls $dir/manifests)
$ blixard plan create nightly dir=$dir node=beta tag=prod keep-last=1; blixard plan run nightly
blixard: warning: damaged chunks would go unnoticed...
blixard: warning: it has no every=, and no recent backup...

# A full target fails the run, and keeps the last backup.
$ guest db 'dd if=/dev/urandom of=/dev/vda bs=1M count=8 conv=fsync 2>/dev/null'; mount -o remount,size=4m $nas
$ blixard plan run nightly; value vms/db backup-error; blixard backup verify $dir
blixard: warning: a run of plan nightly also prunes...
blixard: ...No space left on device...
plan nightly: ...No space left on device...
db@... ok
db@... ok
[exit 1 0]
$ mount -o remount,size=64m $nas; blixard plan run nightly; value vms/db backup-error; ls $dir/manifests/$by_hand >/dev/null
blixard: warning: a run of plan nightly also prunes...

# No chunk is freed while a manifest is unreadable.
$ echo >$dir/manifests/broken; scribble db 3; find $dir/chunks -type f >$SCRATCH/chunks; blixard plan run nightly
blixard: warning: a run of plan nightly also prunes...
blixard: pruning: no chunk was freed: ...broken is damaged...
[exit 1]
$ xargs ls <$SCRATCH/chunks >/dev/null; rm $dir/manifests/broken

# The last good backup stays.
$ blixard backup create db $SCRATCH/own >/dev/null; touch $SCRATCH/then; scribble db 4; blixard backup create db $SCRATCH/own >/dev/null
$ find $SCRATCH/own/chunks -type f -size +9k -newer $SCRATCH/then | xargs truncate -s 1
$ blixard backup prune $SCRATCH/own --keep-last 1
blixard: warning: db@... has expired but stays...
freed-bytes 0

# A run goes on after its node is killed, wherever that happens. Missing chunks are fetched again.
$ for delay in 0 0.1 0.3 0.6; do scribble db 5; echo run >backups/nightly/ctl; sleep $delay; lab kill beta; blixard backup verify $dir >/dev/null; lab start beta; cat backups/nightly/wait; done
ok
ok
ok
ok
$ find $dir/chunks -type f -size +900k -delete; blixard plan run nightly; blixard plan verify nightly
blixard: warning: a run of plan nightly also prunes...

# A schedule is overdue while the node is down, and then catches up.
$ lab kill beta; eventually blixard plan set nightly every='* * * * *' timeout=1s; eventually has backups/nightly state overdue
$ value vms/db backup-error; blixard plan set nightly every= timeout=1h; lab start beta; cat backups/nightly/wait
plan nightly: it is overdue; check node 'beta'
ok

# A wrong password, a stale lock and a repository that has vanished.
$ export RESTIC_PASSWORD=sesame RESTIC_REPOSITORY=$SCRATCH/offsite RESTIC_CACHE_DIR=$SCRATCH/cache; restic init -q
$ echo wrong | blixard secret set key 2>/dev/null; blixard plan set nightly offsite=$RESTIC_REPOSITORY password=key; blixard plan run nightly
blixard: warning: the off-site copy cannot be read without the value...
blixard: warning: a run of plan nightly also prunes...
blixard: the off-site copy: ...wrong password...
[exit 1]
$ mkfifo $SCRATCH/pipe; restic backup -q --stdin <>$SCRATCH/pipe & eventually compgen -G "$RESTIC_REPOSITORY/locks/*"
$ disown; kill -KILL $!; eventually test ! -e /proc/$!; echo sesame | blixard secret set key 2>/dev/null; blixard plan run nightly; blixard plan run nightly
blixard: warning: a run of plan nightly also prunes...
blixard: warning: a run of plan nightly also prunes...
$ rm -rf $dir/restic-cache; blixard plan run nightly; test ! -e $dir/restic-cache || echo 'restic has a cache on an almost full disk'
blixard: warning: a run of plan nightly also prunes...
$ rm -r $RESTIC_REPOSITORY; blixard plan run nightly; blixard plan set nightly offsite=
blixard: warning: a run of plan nightly also prunes...
blixard: the off-site copy: ...Is there a repository...
[exit 1 0]

$ blixard plan set nightly tag=prod,typo; blixard plan run nightly; umount $nas; blixard plan run nightly; ls $nas
blixard: warning: a run of plan nightly also prunes...
blixard: tag=typo selects nothing
blixard: warning: a run of plan nightly also prunes...
blixard: .../nas is not mounted...
[exit 1 1 0]
$ blixard plan delete nightly; cat vms/db/wait; ls vms/db/snapshots | grep backup; value vms/db backup-error; clean_up
blixard: warning: no plan saves db any longer...
running
[exit 1 0]
