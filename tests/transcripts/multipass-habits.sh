# Commands as users of Multipass, Lima and Vagrant guess them, on a simulated node.
$ exec 2>&1; cd "$SCRATCH"
$ blixard launch tiny; blixard launch tiny disk=8M; blixard launch tiny -n dev --disk 8M --cpus 2
1
blixard: note: the VM is named tiny
2
blixard: note: the VM is named tiny-2
3
$ blixard wait dev tiny; blixard vm wait 2
dev ready
tiny ready
2 ready
$ blixard wait tiny --stopped > ended & blixard stop tiny; wait; cat ended
tiny stopped
tiny stopped
$ for words in tiny 'dev --healthy' 'dev --stopped --timeout 1s' 'dev 1' 'dev nobody'; do fails blixard wait $words; done
blixard: VM tiny is stopped...
blixard: VM dev has no check to wait for...
blixard: timed out: VM dev is still running...
blixard: ...a number is a job here...
blixard: VM 'nobody' was not found...

$ blixard set dev snapshot-every=daily; blixard unset dev cpus; blixard cat vms/dev/spec | grep -o 'cpus=.\|snapshot-every=..'
blixard: warning: dev needs a restart for cpus=1
cpus=1
snapshot-every=1d
$ blixard snapshot create dev pre note='a/b test'; blixard snapshot create dev --comment second
pre
snap-2
$ blixard snapshot list dev --columns name,note
name    note
pre     a/b test
snap-2  second

$ mkdir proj; for source in ./proj proj; do fails blixard mount $source dev:/proj; done
blixard: ...'blixard share DIR VM:/PATH'...
blixard: ...'blixard share DIR VM:/PATH'...
$ fails blixard cp dev@pre:/etc/hostname .; fails blixard set dev disk-limit=50M
blixard: ...write the snapshot as dev/pre
blixard: ...bandwidth= limits the disk's bytes per second...
$ fails blixard run true mount=data:/data
blixard: ...a job has no volumes...
$ head -c 1M /dev/urandom >disk-v2.raw; blixard image import --update disk-v2.raw
blixard: the image's name is 'disk-v2'
blixard: warning: there is no image 'disk-v2' to update, so this creates it...
ready
$ fails blixard delete dev; blixard image prune
blixard: ...stop it first, or add --force...
blixard: note: no image has a replaced version...
$ blixard --version
blixard 0.8.0
