# The tasks of docs/backups/backups.md. It follows services.sh. The VMs are on beta, and the plan is on alpha.
$ blixard node cordon alpha; blixard volume create data size=32M; up one web mount=data:/data publish=8080:80
$ new_vm db 1; note() { guest web "echo $1 >/data/note; sync"; }; note saved; here="s|/srv|$SCRATCH|"
$ is_gone() { for vm; do test ! -e vms/$vm/status || return; done; }
$ remove() { blixard delete --force --volumes "$@" &>/dev/null && eventually is_gone "$@"; }
$ follow backups/backups.md#set-up-nightly-backups; guest web-trial 'cat /data/note'; remove web-trial
saved
$ follow backups/backups.md#check-that-a-plan-works; cat $SCRATCH/output
name     state  paused  last-backup               next-backup               node   dir
nightly  ok     no      2...Z  2...T02:00:00.000Z  alpha  .../backups
$ follow backups/backups.md#see-what-a-vm-would-lose; cat $SCRATCH/output
recovery-point 2...Z
would-lose nothing

$ note later; follow backups/backups.md#roll-a-vm-back; guest web 'cat /data/note'
saved
$ follow backups/backups.md#restore-a-copy-beside-the-original; cat vms/web2/wait; fails grep publish= vms/web2/spec
running
$ remove web2; follow backups/backups.md#rehearse-a-restore
$ grep -oE '(after|egress|env)=[^ ]*' vms/web-trial/spec; remove web-trial db-trial
egress=db-trial.blixard:5432
env='DB_HOST=db-trial.blixard'
after=db-trial
$ image notes "$files; echo 2 >version" "$config"; follow backups/backups.md#the-image-of-a-restored-vm
$ value vms/web-trial image; remove web-trial
notes

$ note by-hand; follow backups/backups.md#back-up-one-vm-by-hand; grep -c '^web@' backups/nightly/list
3

# The lock on the chunks holds both requests up, so that the second one still runs when it is cancelled.
$ has_states() { [ "$(sed -n 's/^state //p' backups/nightly/requests | xargs)" = "$*" ]; }
$ exec 7<$SCRATCH/backups/chunks; flock 7; follow backups/backups.md#save-or-restore-in-the-background 7<&-
$ exec 7<&-; eventually has_states done failed; grep ^error backups/nightly/requests
error it was cancelled
$ note later; here='/ .backup=/!d' follow backups/backups.md#save-or-restore-in-the-background
$ eventually has_states done failed done; guest web 'cat /data/note'
by-hand

$ here+='; s/DIR/backups/'; ln -s $SCRATCH/backups $SCRATCH/home
$ follow backups/backups.md#choose-how-long-backups-are-kept; cat $SCRATCH/output
freed-bytes ...
$ value backups/nightly keep-monthly
6
$ blixard plan create minutely dir=$SCRATCH/minutely node=alpha every=1m verify-every=@weekly vms=db
blixard: warning: ...upkeep-every=1h...
$ follow backups/backups.md#back-up-every-few-minutes; value backups/minutely warning; blixard plan delete minutely

# The repository is a directory here; plans-recovery.sh has one in S3.
$ here+="; s|s3:https://s3.example|$SCRATCH|"; export RESTIC_CACHE_DIR=$SCRATCH/cache
$ echo sesame >$SCRATCH/home/restic-key
$ printf 'AWS_ACCESS_KEY_ID=tester\nAWS_SECRET_ACCESS_KEY=password\n' >$SCRATCH/home/s3-keys
$ follow backups/backups.md#copy-backups-off-site 1; blixard plan run nightly; remove web
$ follow backups/backups.md#copy-backups-off-site 2; value vms/web state; remove web
stopped
# The two restores are alternatives, so the VM is deleted between them.
$ here+='; s/.*--plan.*/&; blixard delete --volumes web/'; follow backups/backups.md#restore-a-vm; value vms/web state
stopped
$ blixard plan delete nightly; clean_up
blixard: warning: no plan saves db, web any longer...
