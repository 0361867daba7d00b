# Continues service-data.sh.
$ blixard snapshot create db warm --memory >/dev/null; blixard fork db/warm name=twin >/dev/null 2>&1; show twin
2 row new sesame-4711 1
$ guest twin "test \$(hostname -i) = $(value vms/twin ip)"; blixard delete --force --volumes twin
$ blixard user create boss role=admin --out $SCRATCH/boss.pem >/dev/null; as boss fork db/warm; as boss fork db/warm secret=
blixard: ...only its owner...
blixard: ...was saved with secret=WORD:word...
[exit 1 1]

# A backup has the settings, also those that wait for a restart, but no secret.
$ blixard set db image=one 2>/dev/null; blixard backup create db $SCRATCH/backups >/dev/null; blixard delete --force db
blixard: the volumes of db stay; to remove them: blixard volume delete data
$ blixard backup restore $SCRATCH/backups >/dev/null 2>&1; blixard start db --ready; show db; grep -r sesame $SCRATCH/backups/manifests
db ready
1 row old sesame-4711 1
[exit 1]
$ value vms/db mounts
data-...:/data

# The old spec file names another volume than the VM uses. An exported line names the right one.
$ blixard diff $SCRATCH/spec | sed -n 's/^# warning: //p'; blixard export db | tee $SCRATCH/db | grep -o 'mount=[^ ]*'; blixard diff $SCRATCH/db
mount=data:/data of db uses volume 'data-...', which has that serial, and not volume 'data'
mount=data-...:/data
$ clean_up
