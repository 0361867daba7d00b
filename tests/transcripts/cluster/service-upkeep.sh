# Files: exact bytes, over the image's own and on a volume, with a secret among them.
$ mkdir $SCRATCH/stack; head -c 256K /dev/urandom >$SCRATCH/stack/blob; printf '#!/bin/sh\nmkfifo -m 666 /dev/shm/say; while :; do cat /dev/shm/say; done\n' | install /dev/stdin $SCRATCH/stack/run
$ blixard volume create data size=16M; up one db user=1000 entrypoint=/run.sh mount=data:/data --file $SCRATCH/stack/run:/run.sh --file $SCRATCH/stack/blob:/data/seed:ro 'file=/new/motd:=hello' secret=WORD:word:/etc/key:600 disk=200M
$ guest db 'cat /data/seed' | cmp - $SCRATCH/stack/blob; guest db 'cat /new/motd $WORD; echo; test -e /run/secrets/WORD && echo copied; stat -c "%a %u" /etc/key /run.sh; echo x >/new/motd'
hellosesame-4711
600 1000
755 1000
...Read-only file system
[exit 1]
$ blixard write ctl 'set private=yes'; as ann cat vms/db/spec vms/db/json vms/db/status vms/json log | grep -c 'base64\|sesame'
0
[exit 1]
$ blixard set db file-=/data/seed file-=/new/motd 2>&1; again db; guest db 'cat /data/seed; ls /new'
blixard: warning: db needs a restart for file=(hidden)
seed
$ head -c 257K /dev/zero >$SCRATCH/large; fails blixard set db --file $SCRATCH/large:/a; fails blixard write vms/db/ctl "set file+=$SCRATCH/large:/a"
blixard: ...large: ...256K...
blixard: ...a node opens no file of yours...

# Its output is complete and in order, with times, also while the daemon is away and after a migration.
$ say() { guest db "$1 >/dev/shm/say"; }; say 'echo before'; logged db before; since=$(date -u +%FT%T.%3NZ); sleep 0.3
$ say 'seq 100000'; logged db '^100000'; blixard logs db --since $since | tr -d '\r' | cmp - <(seq 100000); blixard logs db -t -n 1 | tr -d '\r'
20...Z 100000
$ guest db "setsid sh -c 'until test -e /dev/go; do sleep 0.1; done; sleep 2; seq 500000 >/dev/shm/say; echo written >/dev/console' >/dev/null 2>&1 & touch /dev/go"; run=$(files_of vms/db)/$(value vms/db generation)
$ lab kill alpha; eventually grep written $run/console.out; lab start alpha; logged db '^500000'; blixard logs db -n 100000 | tr -d '\r' | cmp - <(seq 400001 500000)
$ blixard logs db -t -n 1 >$SCRATCH/last; blixard migrate db >/dev/null; blixard logs db -t -n 1 | cmp - $SCRATCH/last; say 'echo moved'; logged db moved

# Its clock is kept right.
$ guest db 'date -s 2020-01-01 >/dev/null'; eventually guest db "test \$(date +%s) -ge $EPOCHSECONDS"

# After a start with a full disk, files can still be deleted.
$ guest db 'for pass in 1 2; do cat /dev/zero >>/fill || sync; done' 2>/dev/null; again db; guest db 'rm /fill && echo x >/x'

# An update leaves the VM, its snapshot with memory, its backup and its spec file as they were.
$ echo "vm name=db image=one memory=160M user=1000 entrypoint=/run.sh mount=data:/data file=run:/run.sh secret=WORD:word:/etc/key:600" >$SCRATCH/stack/spec; blixard diff $SCRATCH/stack/spec
$ blixard snapshot create db warm --memory >/dev/null; blixard backup create db $SCRATCH/backups >/dev/null; blixard suspend db >/dev/null
$ update() { $REPOSITORY/tests/fixtures/make-container "$files; echo $1 >version" "$config" >$SCRATCH/image.tar; blixard image import --update one $SCRATCH/image.tar; }
$ update 2; update 3; blixard image import --update one $SCRATCH/image.tar; fails blixard image import --update one
updated
updated
unchanged
blixard: ...it was uploaded, so give the file...
$ old=$(value vms/db image); blixard image prune | wc -l; value images/$old replaced-by; value vms/db newer-image; blixard diff $SCRATCH/stack/spec | sed 's/^# //'
1
one
one
vm db keeps image=one...; 'one' is newer, and 'blixard update db' takes it
$ blixard resume db >/dev/null; guest db 'cat /version'; fails grep next-start vms/db/status; blixard fork db/warm name=copy expire-volumes=yes >/dev/null; guest copy 'cat /version'; blixard delete --force copy
1
1
$ blixard set db image=one 2>/dev/null; blixard backup create db $SCRATCH/pending >/dev/null; blixard backup restore $SCRATCH/pending --trial 2>&1 | grep -c "another image.*image=$old'"; blixard delete --volumes db-trial
1
$ again db; guest db 'cat /version'; fails grep newer-image vms/db/status
3

# A trial has the saved version and files, reaches nothing, and takes its volumes along when it expires.
$ blixard delete --force --volumes db; blixard backup restore $SCRATCH/backups --trial >/dev/null; blixard start db-trial --ready >/dev/null
blixard: volume 'data' is restored as 'data-...'
blixard: start the copy with 'blixard start db-trial'; it is deleted with its volumes at ...
blixard: restored db from db@...
$ guest db-trial 'cat /version /etc/key; echo'; has vms/db-trial image $old; value vms/db-trial egress; test ! -e volumes/data
1
sesame-4711
none
$ blixard backup restore $SCRATCH/backups --trial --name next image=one >/dev/null 2>&1; blixard start next --ready >/dev/null; guest next 'cat /version'; blixard delete --force --volumes next
3
$ blixard backup restore $SCRATCH/backups --trial expires=1h >/dev/null 2>&1; blixard backup restore $SCRATCH/backups >/dev/null 2>&1; value vms/db mounts
data:/data
$ for vm in db-trial db-trial-2; do blixard set $vm expires=1s; eventually test ! -e vms/$vm/status; done; eventually sh -c '! ls -d volumes/data-*'; ls -d volumes/data*
volumes/data
$ clean_up; blixard image prune | grep -cx $old
1
