# The tasks of docs/backups/recovery.md. The VM is on gamma, the plan is on beta, and alpha has room.
$ systemctl() { :; }; export -f systemctl; printf sesame | blixard secret set word
$ blixard node cordon alpha beta; new_vm db 1; new_volume pgdata 1; ctl db 'attach volume=pgdata'
$ blixard node undrain alpha; blixard plan create nightly dir=$SCRATCH/backups node=beta
blixard: warning: damaged chunks would go unnoticed...
blixard: warning: it has no every=, and no recent backup...
$ follow backups/recovery.md#prepare; value backups/nightly state
ok
$ follow backups/recovery.md#export-the-cluster-key; follow backups/recovery.md#back-up-the-cluster
$ env -C $SCRATCH/home blixard cluster restore backups/clusters/by-hand --check --key lab.key
warning: this backup has the attributes of VMs, but not their disks...
a complete backup of cluster 'lab' ...
$ ls $SCRATCH/home/backups/manifests
db@2...Z

# The backup has the byte 1, the lost disk has 2, and the recovered one gets 3.
$ set_byte volumes/pgdata 2; lab kill gamma; eventually has nodes/gamma state lost
$ follow backups/recovery.md#recover-the-vms-of-a-lost-node; value vms/db node; bytes_of volumes/pgdata
alpha
1
$ set_byte volumes/pgdata 3; lab start gamma
$ for name in db-root-kept pgdata-kept; do eventually has volumes/$name state ready; done
$ has_saves() { [ $(blixard cat backups/nightly/list | grep -c ^db@) -ge $1 ]; }; saved() { eventually has_saves $1; cat vms/db/wait >/dev/null; }
$ follow backups/recovery.md#undo-a-recovery 1; blixard kill db >/dev/null; saved 2; value vms/db node; bytes_of volumes/pgdata
gamma
2
$ for name in db-root-kept2 pgdata-kept2; do eventually has volumes/$name state ready; done
$ follow backups/recovery.md#undo-a-recovery 2; saved 3; cat vms/db/wait; value vms/db node; bytes_of volumes/pgdata
stopped
alpha
3
$ lab kill gamma; eventually has nodes/gamma state lost
$ follow backups/recovery.md#forget-a-node-that-will-never-return
$ eventually test ! -e nodes/gamma/status; value volumes/pgdata-kept state
missing
$ blixard volume set db-root-kept pgdata-kept protect=no; blixard volume delete db-root-kept pgdata-kept
$ follow backups/recovery.md#recover-vms-automatically
$ grep -oE '(ha|max-loss|restore-after)=[^ ]*' vms/db/spec | xargs
ha=restore max-loss=5m restore-after=10m

# Beta is gone too. Alpha's guest outlives all of that.
$ blixard set db ha=stay; blixard kill db >/dev/null; ctl db start; qemu=$(value vms/db pid); lab kill beta; lab stop alpha
$ here='/^systemctl/d; s/force-quorum/& --yes/'; follow cluster/replace-a-host.md#go-on-without-a-majority; lab start alpha; value . voters; has vms/db pid $qemu
1
$ eventually has nodes/beta state lost; follow cluster/replace-a-host.md#replace-a-dead-host 1

# A new cluster is made of its data directory. The page's pgrep finds the guest.
$ data=$SCRATCH/alpha/data; lab stop alpha
$ here="s|/var/lib/blixard|$data|g; s/NAME/alpha/; s/HOST/10.98.0.1/; s/# lists .*/\&\& kill $qemu/"
$ follow backups/recovery.md#a-lost-majority; grep -c "^$qemu " $SCRATCH/output
1
$ mv $data.old/{blobs,vms,volumes} $data; lab start alpha; value . voters; blixard start db
1
db running
$ blixard kill db >/dev/null; bytes_of volumes/pgdata
3
$ blixard plan delete nightly; clean_up
