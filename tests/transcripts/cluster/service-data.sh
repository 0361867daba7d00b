# A blank volume gets a file system with the image's files, and grows.
$ blixard volume create data size=32M; up one db mount=data:/data secret=WORD:word env=A=1 disk=200M
$ guest db 'stat -c "%n %u:%g %a" /data /data/*; ls -A /data; ls /proc/fs/jbd2 | wc -l; echo row >/data/row; echo old >/change'
/data 1000:1001 750
/data/seed 1000:1001 644
seed
2
$ blixard volume set data size=300M; eventually guest db 'test $(stat -fc %b /data) -gt 65000'

# Another image keeps the volume. The first one keeps its changes.
$ image two "$files; echo 2 >version" "$config"; show() { guest $1 'echo $(cat /version /data/row /change 2>/dev/null) $WORD $A'; }
$ blixard export >$SCRATCH/spec; blixard diff $SCRATCH/spec; sed -i s/image=one/image=two/ $SCRATCH/spec; blixard diff $SCRATCH/spec | sed -n 's/^# //p'
vm db leaves its changes outside volumes behind; image=one returns to them
vm db needs a restart for image=two
$ blixard wait db --stopped >$SCRATCH/ended 2>&1 & waiter=$!; disown
$ blixard set db image=two; blixard update db; blixard update db; value vms/db/snapshots/before-update-1 image; show db; guest db 'echo new >/change'; blixard migrate db >/dev/null; show db
blixard: warning: db needs a restart for image=two
blixard: warning: db has no check=, ...
db updated
db unchanged
one
2 row sesame-4711 1
2 row new sesame-4711 1

# Neither the update nor the migration was the VM's end.
$ cat $SCRATCH/ended; kill $waiter
