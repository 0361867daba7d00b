# The VM runs on beta, and its backups are on alpha. It gets a stamp for each of its histories.
$ blixard node cordon alpha gamma; blixard volume create data size=8M; launch db disk=16M volume=data ha=restore max-loss=1h restore-after=1h
$ blixard node undrain gamma; blixard plan create often dir=$SCRATCH/backups node=alpha keep-last=1
blixard: warning: damaged chunks would go unnoticed...
blixard: warning: it has no every=, and no recent backup...
$ stamp db early; ctl db 'snapshot name=early'; stamp db saved; blixard plan run often; stamp db unsaved; value . health
healthy
$ qemu=$(value vms/db pid); lab kill beta; kill -KILL $qemu; eventually has nodes/beta state lost; blixard node recover beta | tail -1; stamps db
db is running on gamma, from db@...; kept volumes: db-root-kept data-kept
: saved
data: data saved
$ stamp db recovered; blixard plan run often; blixard stop db >/dev/null; blixard vm undo-recovery db
blixard: warning: a run of plan often also prunes...
blixard: ...on node 'beta'; try again when it is back
[exit 1]

# Beta returns with the better data. Its daemon is killed while it gives the first disk back.
$ lab start beta; for name in db-root-kept data-kept; do eventually has volumes/$name state ready; done
$ lab hold beta kept-disk-handed-over; echo undo-recovery >vms/db/ctl; lab await; lab kill beta; lab release; lab start beta
$ cat vms/db/wait; value vms/db node; value vms/db kept-volumes; value volumes/data backup; ls vms/db/snapshots | grep early
stopped
beta
data-kept2 db-root-kept2
yes
early

# The plan saves the disks that are back without a run, so a restore does not take the history that was rejected.
$ saved() { eventually has vms/db would-lose nothing; cat vms/db/wait >/dev/null; }; saved; blixard cat backups/often/list | grep -c '^db@'
2
$ ctl db start; stamps db
: unsaved
data: data unsaved
$ blixard plan run often; value . health; blixard backup list --plan often | grep -c '^db@'
blixard: warning: a run of plan often also prunes...
healthy
1

# It can return to what it wrote in between, and back again, where its snapshot still has both disks.
$ blixard kill db >/dev/null; blixard vm undo-recovery db kept=data-kept2; saved; ctl db start; stamps db
: recovered
data: data recovered
$ blixard kill db >/dev/null; eventually has volumes/db-root-kept state ready; blixard vm undo-recovery db kept=data-kept
$ saved; ctl db 'revert name=early'; ctl db start; stamps db
blixard: warning: this also reverts the volume data...
: early
data: data early
$ ctl db 'attach volume=data-kept2'; value vms/db warning; ctl db 'detach volume=data-kept2'
blixard: warning: no backup saves the kept volume 'data-kept2' until you...
blixard: warning: ha=restore may be unable to act...
...no backup saves the kept volume 'data-kept2'...

# The host shuts down, and stays off. The plan has saved the stopped disks, so neither VM loses anything.
$ blixard node cordon gamma; launch nap disk=8M ha=restore max-loss=1h restore-after=1h; blixard node undrain gamma
$ blixard plan run often; stamp db last; stamp nap last; ctl nap suspend
blixard: warning: a run of plan often also prunes...
$ echo stopping >$SCRATCH/system-state; lab stop beta; rm $SCRATCH/system-state; value vms/db would-lose; value vms/nap would-lose
nothing
nothing
$ eventually has nodes/beta state lost; blixard node recover beta >/dev/null 2>&1; ctl nap start; stamps db; stamps nap
: last
data: data last
: last
$ lab start beta; for name in $(value vms/db kept-volumes) nap-root-kept; do eventually has volumes/$name state ready; blixard volume set $name protect=no; done
$ blixard plan delete often; clean_up
blixard: warning: no plan saves db, nap any longer...
