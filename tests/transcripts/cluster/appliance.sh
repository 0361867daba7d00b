# Starts `app`, a guest with only qemu-guest-agent that keeps writing to ext4, for the transcript that follows.
$ for node in alpha beta; do $REPOSITORY/tests/fixtures/make-appliance $BLIXARD_IMAGES $SCRATCH/$node/images; done
$ eventually grep "^nodes .*,.*" images/appliance/status
$ mkfs.ext4 -q $SCRATCH/raw 16M >/dev/null; qemu-img convert -O qcow2 $SCRATCH/raw $SCRATCH/ext4.qcow2
$ blixard new vms name=app image=appliance memory=192M disk=16M node=alpha; cat $SCRATCH/ext4.qcow2 >vms/app/disk; cat vms/app/wait
1
stopped
$ ctl app start; ctl app 'set node='; timeout 120 cat vms/app/ready; grep '^guest\(-agent\)\? ' vms/app/status
ready
guest ready
guest-agent qemu-ga
