# The password file has a byte order mark, which an older release has made a part of the repository's password.
$ export RESTIC_PASSWORD_FILE=$SCRATCH/password RESTIC_REPOSITORY=$SCRATCH/offsite RESTIC_CACHE_DIR=$SCRATCH/cache
$ printf '\357\273\277sesame\r\n' | tee $SCRATCH/password | blixard secret set key
blixard: warning: the value ends with a newline...
$ env -u RESTIC_PASSWORD_FILE RESTIC_PASSWORD=$(printf '\357\273\277sesame') restic init -q
$ fetch() { rm -rf $SCRATCH/fetched; blixard backup fetch $RESTIC_REPOSITORY $SCRATCH/fetched "$@"; }; fetch
blixard: the repository has no complete copy...
[exit 1]
$ new_vm web 1; new_vm db 2; head -c 1M /dev/urandom >$SCRATCH/random; qemu-io -c "write -q -s $SCRATCH/random 1M 1M" $(files_of vms/db)/disk.qcow2
$ printf 'AWS_ACCESS_KEY_ID=AKIAX # backup user\nAWS_SECRET_ACCESS_KEY = a\n' | blixard secret set keys
$ blixard plan create one dir=$SCRATCH/one keep-last=1 offsite=$RESTIC_REPOSITORY password=key credentials=keys
blixard: warning: the off-site copy cannot be read without the value...
blixard: warning: damaged chunks would go unnoticed...
blixard: warning: it has no every=, and no recent backup...
$ blixard plan run one; blixard plan set one credentials=; restic snapshots --json | jq length
blixard: warning: credentials: line 1: the comment is part of the value...
1

# What a Mac and a NAS leave in the directory stops nothing, stays there, and is not copied.
$ for place in $SCRATCH/one/{manifests,clusters,chunks,chunks/??}; do mkdir $place/@eaDir; echo x | tee $place/{.DS_Store,._db@1Z,Thumbs.db,@eaDir/x} >/dev/null; done
$ foreign() { grep -c 'DS_Store\|/\._\|Thumbs\|eaDir'; }; count=$(find $SCRATCH/one | foreign); blixard plan run one; blixard plan verify one
blixard: warning: a run of plan one also prunes...
$ [ $(find $SCRATCH/one | foreign) = $count ]; restic ls latest | foreign; value backups/one offsite-held; fetch | wc -l
0
0
3
[exit 1 0]

# Every release of restic gets the certificate.
$ echo RESTIC_CACERT=$SCRATCH/absent.pem >$SCRATCH/tls; fetch --credentials $SCRATCH/tls
blixard: restic snapshots failed: ...absent.pem...
[exit 1]
$ echo RESTIC_CACERT=$SCRATCH/alpha/data/ca/ca.pem | blixard secret set keys 2>/dev/null; blixard plan set one credentials=keys; blixard plan run one
blixard: warning: a run of plan one also prunes...

$ fetch --snapshot 0123abcd 2>/dev/null
[exit 1]

# Four bytes change in the data. A fetch keeps the rest, a verification finds it, and a run repairs it.
$ damage() { printf XXXX | dd of=$1 bs=1 seek=$(($(stat -c %s $1) / 2)) conv=notrunc status=none; }
$ damage $(ls -S $RESTIC_REPOSITORY/data/*/* | head -1); fetch
blixard: manifests/db@... cannot be restored: the chunk ... is missing
.../fetched/manifests/web@...
.../fetched/clusters/one-...
blixard: warning: restic restore failed: ...
blixard: 1 of 3 backups are incomplete; all that is intact was fetched
[exit 1]
$ blixard backup verify $SCRATCH/fetched --backup web
web@... ok
$ repair() { blixard plan verify one; blixard plan run one && blixard plan verify one && fetch | wc -l; }; repair
blixard: the off-site copy: the repository is damaged...
blixard: warning: a run of plan one also prunes...
3

# The same for restic's own trees and index.
$ damage $RESTIC_REPOSITORY/data/*/$(basename $(ls -t $SCRATCH/one/restic-cache/*/data/*/* | head -1)); repair
blixard: the off-site copy: the repository is damaged...
blixard: warning: a run of plan one also prunes...
3
$ damage $(ls -S $RESTIC_REPOSITORY/index/* | head -1); repair
blixard: the off-site copy: the repository is damaged...
blixard: warning: a run of plan one also prunes...
3

# A plan waits for a lock. Two plans create and share one repository, with a password in UTF-16.
$ mkfifo $SCRATCH/pipe; restic backup -q --stdin <>$SCRATCH/pipe & eventually compgen -G "$RESTIC_REPOSITORY/locks/*"
$ echo run >backups/one/ctl; eventually grep -q "waiting for the repository's lock" $SCRATCH/alpha/trace
$ disown; kill -KILL $!; cat backups/one/wait
ok
$ RESTIC_REPOSITORY=$SCRATCH/both; echo sesame | iconv -t UTF-16 | tee $SCRATCH/password | blixard secret set key
blixard: warning: the old value opens the off-site copy of plan...
$ blixard plan create two dir=$SCRATCH/two; blixard plan set one two offsite=$RESTIC_REPOSITORY password=key
blixard: warning: its directory is on the same host as the disks; unless...
blixard: warning: damaged chunks would go unnoticed...
blixard: warning: it has no every=, and no recent backup...
blixard: warning: the off-site copy cannot be read without the value...
$ for round in 1 2; do echo run | tee backups/{one,two}/ctl >/dev/null; cat backups/{one,two}/wait; done | xargs
ok ok ok ok
$ restic snapshots --json | jq length; clean_up
2
