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
$ blixard set db image=two; again db; show db; guest db 'echo new >/change'; blixard migrate db >/dev/null; show db
blixard: warning: db needs a restart for image=two
2 row sesame-4711 1
2 row new sesame-4711 1
$ blixard snapshot create db warm --memory >/dev/null; blixard fork db/warm name=twin >/dev/null 2>&1; show twin
2 row new sesame-4711 1
$ guest twin "test \$(hostname -i) = $(value vms/twin ip)"; blixard delete --force --volumes twin
$ blixard users add boss --role admin --out $SCRATCH/boss.pem >/dev/null; as boss fork db/warm; as boss fork db/warm secret=
blixard: ...only its owner...
blixard: ...was saved with secret=WORD:word...
[exit 1 1]

# A backup has the settings, also those that wait for a restart, but no secret.
$ blixard set db image=one 2>/dev/null; blixard backup db $SCRATCH/backups >/dev/null; blixard delete --force db
blixard: the volumes of db stay; to remove them: blixard volume delete data
$ blixard restore-vm $SCRATCH/backups >/dev/null 2>&1; blixard start db --ready; show db; grep -r sesame $SCRATCH/backups/manifests
db ready
1 row old sesame-4711 1
[exit 1]
$ value vms/db mounts
data-...:/data

# The old spec file names another volume than the VM uses. An exported line names the right one.
$ sed 's/ volume=data//' $SCRATCH/spec | blixard diff - | sed -n 's/^# warning: //p'; blixard export db | tee $SCRATCH/db | grep -o 'mount=[^ ]*'; blixard diff $SCRATCH/db
mount=data:/data of db uses volume 'data-...', which has that serial, and not volume 'data'
mount=data-...:/data
$ clean_up
