$ . $REPOSITORY/tests/transcripts/cluster/updates.bash; copy_program /usr/bin/sqlite3 $SCRATCH/sqlite; echo set domain=localhost >ctl
$ release one; blixard volume create data size=32M
$ blixard launch notes web memory=160M disk=200M mount=data:/data http=80 public=yes grace=20s check=http:80/cgi-bin/notes check-every=2s check-grace=25s check-rise=1 >/dev/null 2>&1
$ start_writing; blixard update web; lost_rows
web unchanged

# Visitors wait during a restart, also for a server that listens only later.
$ blixard restart web --no-wait; ask; blixard start web --healthy
one
web healthy

# A good version.
$ release two --update; blixard update web --no-wait; eventually has vms/web update 'checking the new version'; ask; lost_rows; snapshots
two
before-update-1

# One that crashes after it has changed the schema.
$ release crashing --update; fails blixard update web --rollback; ask; lost_rows; snapshots
blixard: the update of VM web has failed: ...3...; it was rolled back to image notes..., which has reverted only this VM and its volumes; snapshot failed-update-3 has the failed state
  the migration has failed halfway
two
before-update-1 before-update-2 failed-update-3

# One that never listens. Pruning keeps the way back, and the command that is shown takes it.
$ release deaf --update; blixard update web 2>$SCRATCH/failure; cat $SCRATCH/failure; blixard image prune >/dev/null
blixard: the update of VM web has failed: its check fails: http:80...
  waiting for a licence server
The failed version still gets visitors.
This saves its state, and goes back to the old version with its settings and data:
  blixard rollback web
[exit 1 0]
$ eval "$(tail -n 1 $SCRATCH/failure)" 2>/dev/null; ask; lost_rows
web rolled back
two

# The daemon dies at each step of an update and of its rollback.
$ lab hold alpha disk-job-prepared; blixard update web --rollback --no-wait; crash_at 'stopping the old version'
blixard: warning: this updates web to image notes again, which its last rollback has left...
$ crash_in_job 'taking a snapshot'; lab release; crash_at 'checking the new version'; lab hold alpha disk-job-prepared
$ crash_at 'stopping the failed version'; crash_in_job 'taking a snapshot of the failed state'; crash_in_job 'rolling back'; lab release
$ crash_at 'checking the old version'; eventually has_ended; value vms/web update-error; ask; lost_rows
its check fails: ...; it was rolled back ...
two

# A later update that is done removes the snapshots of all those, except that of the verb `rollback`.
$ release three --update; blixard update web --rollback; ask; lost_rows; snapshots; fails grep ^update vms/web/status
web updated
three
before-rollback-5 before-update-8
$ stop_writing; clean_up
