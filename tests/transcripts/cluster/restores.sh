$ dir=$SCRATCH/backups; blixard plan create nightly dir=$dir keep-last=2; run() { blixard plan run nightly; }
blixard: warning: damaged chunks would go unnoticed...
blixard: warning: it has no every=, and no recent backup...
$ new_vm web 1 tags=prod; new_volume data 10; run; new_volume logs 20; ctl web 'attach volume=data'; ctl web 'attach volume=logs'

# A volume's newest data may be in the backup of its VM, also if it was never saved alone.
$ set_byte volumes/data 11; run; for name in data logs; do blixard backup restore $dir --backup volume_$name --name $name-copy; done
blixard: restored volume_data from web@...Z, which is ... old
data-copy
blixard: restored volume_logs from web@...Z, which is ... old
logs-copy
$ bytes_of volumes/{data,logs}-copy; blixard volume delete {data,logs}-copy
11 20
$ set_byte volumes/data 12; blixard backup restore $dir --backup volume_data --replace >/dev/null 2>&1; bytes_of volumes/data
11

# A rehearsal leaves no volumes, or says so.
$ rehearse() { blixard backup restore $dir --backup web --name trial >/dev/null 2>&1; }
$ rehearse; blixard delete trial; blixard volume delete data-2 logs-2
blixard: the volumes of trial stay; to remove them: blixard volume delete data-2 logs-2
$ rehearse; blixard delete --volumes trial; blixard volume list | wc -l
3

# The last backups of a volume that leaves the plan stay.
$ blixard plan set nightly tag=prod keep-last=1; ctl web 'detach volume=logs'; run 2>/dev/null; run; ls $dir/manifests | cut -d@ -f1 | xargs
blixard: warning: this lowers keep-last= of plan nightly...
blixard: warning: a run of plan nightly also prunes...
blixard: warning: it no longer covers volume 'logs', whose last backup is web@...
web web
$ blixard plan set nightly tag=; set_byte volumes/logs 21; run
blixard: warning: a run of plan nightly also prunes...

# A run notices lost files, and so does a restore.
$ blixard volume set logs protect=yes; rm -r $(files_of volumes/logs); run
blixard: warning: a run of plan nightly also prunes...
blixard: volume logs: ...
[exit 1]
$ rm -r $(files_of vms/web); blixard backup restore $dir --missing >/dev/null; bytes_of vms/web volumes/{data,logs}
blixard: volume 'data' is not missing...
blixard: restored web from web@...
blixard: restored volume_logs from volume_logs@...
1 11 21

# One volume was attached after its backup, and another was never saved.
$ new_vm db 2; new_volume fresh 30; ctl db 'attach volume=logs'; ctl web 'attach volume=fresh'; rm -r $SCRATCH/alpha/data/volumes/*
$ blixard backup restore $dir --missing >/dev/null; bytes_of volumes/{data,logs}; value volumes/logs protect
blixard: restored volume_data from web@...
blixard: restored volume_logs from volume_logs@...
blixard: volumes/fresh: the directory has no backup that records it...
blixard: disks that are still missing: 1
11 21
yes
[exit 1 0]
$ ctl web 'detach volume=fresh'; blixard volume delete fresh; blixard volume set logs protect=no; blixard delete --volumes db

# The loss of one disk changes its VM, which must not hide the loss of the others.
$ for name in v{1..6}; do new_volume $name 1; done; new_vm many 1 volume=v1,v2,v3,v4,v5,v6
$ for disk in vms/many volumes/v?; do rm -r $(files_of $disk); done
$ printf '%s/lost\n' vms/many volumes/v? | xargs -n 1 -P 4 cat | wc -l; cat {vms/many,volumes/v?}/lost | uniq
7
it is missing
$ blixard delete --volumes many

# Work on a disk does not hide its loss.
$ new_volume busy 1; mkfifo $SCRATCH/upload; cat $SCRATCH/upload 2>/dev/null >volumes/busy/data & exec 7>$SCRATCH/upload
$ head -c 64k $SCRATCH/new >&7; eventually has volumes/busy state writing; cat volumes/busy/lost
$ rm -r $(files_of volumes/busy); blixard cat volumes/busy/lost
blixard: ...its files seem to be gone, but it is busy...
[exit 1]
$ exec 7>&-; wait $! || :; cat volumes/busy/{wait,lost} &>/dev/null || :; cat volumes/busy/lost; blixard volume delete busy
it is missing

# Each disk follows its present owner, or its last one.
$ sees() { as $1 backup list --plan nightly | sed '1d; s/@.*//' | uniq | xargs echo $1:; }; sees ann; sees bob
ann:
bob:
$ blixard set web owner=ann; run; ctl web 'detach volume=data'; blixard set web owner=bob; blixard delete web; sees ann; sees bob
blixard: warning: a run of plan nightly also prunes...
ann: volume_data
bob: web
$ as ann new vms name=web image=tiny >/dev/null; as ann backup restore --plan nightly --backup web --name stolen; blixard delete web
blixard: the backup 'web' was not found...
[exit 1 0]
$ blixard backup restore $dir --backup web >/dev/null; value vms/web owner; blixard delete web
blixard: volume 'data' is left out: it and the VM no longer have the same owner
blixard: restored web from...
bob
$ echo delete >users/bob/ctl; blixard backup restore $dir --backup web 2>&1 | grep bob; value vms/web owner
blixard: its owner 'bob' is not a user of this cluster, so the VM becomes yours
root

$ blixard user create eve role=operator --out $SCRATCH/eve.pem >/dev/null; blixard set web owner=eve
$ echo set within=vms/web >users/eve/ctl; as eve backup create web $SCRATCH/confined >/dev/null

# A client's clock does not decide which backup is the newest.
$ faketime -f +1d blixard backup create web $SCRATCH/own >/dev/null; set_byte vms/web 3; blixard backup create web $SCRATCH/own >/dev/null
$ blixard backup restore $SCRATCH/own --name later >/dev/null; bytes_of vms/later; clean_up
blixard: restored web from...
blixard: warning: web@... has a later date, but was made before it
3
