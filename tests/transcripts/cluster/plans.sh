# Ann's VM runs on alpha, and the directory is on beta.
$ as ann launch tiny db memory=128M disk=16M node=alpha $STORAGE >/dev/null 2>&1
$ for name in data spare; do as ann volume create $name size=8M $STORAGE; ctl db "attach volume=$name"; done
$ stamp db one; ctl db 'detach volume=spare'; scribble db 1 2 3; dir=$SCRATCH/backups
$ export RESTIC_PASSWORD=sesame RESTIC_REPOSITORY=$SCRATCH/offsite RESTIC_CACHE_DIR=$SCRATCH/cache
$ echo sesame | blixard secret set restic-key
$ blixard plan create nightly dir=$dir node=beta keep-last=2 offsite=$RESTIC_REPOSITORY password=restic-key
$ echo run >backups/nightly/ctl; cat backups/nightly/{wait,list}; value vms/db last-backup
ok
backup ...
db@...Z ...16M ...image=tiny...
volume_spare@...Z ...8M...
20...Z
