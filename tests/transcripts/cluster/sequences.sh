# volume= attaches a volume to a new VM. A spec file attaches too, and never detaches.
$ for name in data spare; do blixard volume create $name size=4M >/dev/null; done; echo name=back network=10.71.0.0/24 >ipam/new
$ blixard launch tiny web volume=absent; test ! -e vms/web
blixard: ...volume 'absent' was not found...
[exit 1 0]
$ launch web disk=8M node=alpha volume=data restart=always; stamp web one; value vms/web volumes
data
$ for more in '' volume=spare ''; do echo "vm name=idle image=tiny $more" | blixard apply - | sed -n /idle/p; done; value vms/idle volumes
create vm idle
change vm idle: volume (none) -> spare
spare
$ rmdir vms/$(value vms/idle id); blixard volume set spare protect=yes; find volumes/spare -type d -delete 2>/dev/null; value volumes/spare protect
yes
[exit 1 0]
$ blixard write volumes/spare/data new 2>&1 | grep -o protected; blixard volume set spare protect=no; cp volumes/spare/data $SCRATCH/before
protected

# The write to a detached volume is an operation.
$ lab hold $(value volumes/spare node) disk-write-prepared; qemu-img create -q -f qcow2 $SCRATCH/new 2M; cat $SCRATCH/new >volumes/spare/data; lab await; operation=operations/$(value volumes/spare operation)
$ grep -E '^(kind|volume)' $operation/status; echo cancel >$operation/ctl; lab release; cat $operation/wait; cmp volumes/spare/data $SCRATCH/before
kind write-disk
volume spare
failed

# Devices that are plugged during a pause are configured at the resume.
$ ctl web pause; ctl web 'add-nic name=back pool=back'; ctl web 'attach volume=spare'; ctl web resume
$ guest web 'ls /dev/disk/by-id; ip -o addr | grep -o 10.71.0.2/'; ctl web 'detach volume=spare'
virtio-data
virtio-spare
10.71.0.2/

# A name leads to the address in the asker's pool.
$ launch peer pool=back node=alpha; guest peer 'ping -c 1 web.blixard' | grep -o 'from [0-9.]*'; guest web 'ping -c 1 web.blixard' | grep -o 'from 10.42'
from 10.71.0.2
from 10.42
$ blixard set web anti-affinity=db; blixard set peer anti-affinity=db; value vms/web warning; ctl peer kill; value vms/web warning; ctl web 'set anti-affinity='
...another VM with anti-affinity=db runs on node 'alpha'...'migrate'
another VM with anti-affinity=db runs on node 'alpha'...

# A revert of a fork includes its volume, which can expire with it.
$ blixard set web tpm=no boot-order=disk,cdrom expires=0 snapshot-every=0; start_counter web; blixard snapshot create web warm --memory; blixard fork web/warm name=copy >/dev/null
warm
...will stay after it is deleted; expire-volumes=yes deletes them with it
$ stamp copy two; blixard snapshot revert copy forked; stamps copy
blixard: warning: this also reverts the volume data-4...
: one
data: data one
$ copied=volumes/$(value vms/copy volumes); blixard set copy expire-volumes=yes expires=2s; eventually test ! -e $copied/status
blixard: warning: copy will be deleted in 2s...

# A guest outlives a revert to damaged memory.
$ damage() { echo damage | dd of=$(echo $SCRATCH/alpha/data/vms/$(value vms/web id)/*.memory) bs=1M seek=9 conv=notrunc status=none; }
$ stamp web three; damage; blixard snapshot revert web warm; count web; stamps web
blixard: warning: this also reverts the volume data...
blixard: ...it is damaged...stop the VM to revert only its disks
1
: three
data: data three
[exit 1 0]

# The removal waits for the volume. Damaged memory fails once, also with restart=always.
$ lab hold alpha volume-report; blixard snapshot rm web warm & lab await; sleep 1; kill -0 $!; lab release; wait $! && blixard suspend web
web suspended
$ damage; echo resume >vms/web/ctl; cat vms/web/wait; grep -E '^(failures|retry)' vms/web/status
failed
failures 1
$ clean_up
