$ here="s/launch debian web/launch tiny web memory=128M/; s/disk=1[0]*G/disk=8M/; s/memory=1G/memory=128M/"
$ here+="; s|/srv|$SCRATCH|; s/alpha,beta/10.98.0.1/"; mkdir $SCRATCH/home
$ quietly() { sed "$here" >$SCRATCH/script; grep -q blixard $SCRATCH/script && env -C $SCRATCH/home sh -ex $SCRATCH/script </dev/null >$SCRATCH/output 2>&1 || { echo failed; cat $SCRATCH/output; }; }
$ follow() { for block in "${@:2}"; do documented $1 $block | quietly; done; }
# No how-to leaves a risk. The two voters are the choice of this test.
$ blixard risks accept even-voters; list_risks() { tail -n +2 risks; }
$ documented vms/sandboxes.md 1 | sed -n 's/^ *\$ //p' | quietly; grep -x prepared $SCRATCH/output; list_risks; clean_up
prepared
# The plan's node must hold no disks, so alpha gets only the VM that is migrated and then deleted.
$ blixard node cordon alpha; here+='; s/^blixard migrate/blixard node undrain alpha; &/'
$ grep -o 'blixard [^`]*' $REPOSITORY/docs/from-proxmox-or-incus.md | quietly; list_risks
$ blixard node cordon alpha; blixard rename web3 web >/dev/null
$ follow cluster/production-cluster.md 3; follow backups/backups.md#set-up-nightly-backups 1 2; cat vms/web-trial/wait; list_risks
running
$ follow interfaces/specs.md#keep-specs-in-git-and-use-ansible 1 2 3; grep -o -m 1 trial $SCRATCH/output | uniq; list_risks
trial
$ follow users/security.md#add-a-colleague 1; (unset BLIXARD XDG_CONFIG_HOME; HOME=$SCRATCH/home follow users/security.md#add-a-colleague 2); grep -c '^web ' $SCRATCH/output; list_risks
1
$ follow users/security.md#add-a-colleague 3 4; list_risks; grep -cw ann users/list
0
[exit 1]
$ qemu-img create -q -f vmdk $SCRATCH/home/legacy.vmdk 8M; follow vms/images.md#bring-an-existing-vm-in 1; cat vms/old/wait; value vms/old mac; list_risks
running
52:54:00:12:34:56
$ iso=$SCRATCH/home/debian-netinst.iso; truncate -s 32K $iso; printf '\1CD001\1' >>$iso; truncate -s 1M $iso
$ follow vms/images.md#install-from-an-iso 1; cat vms/desk/wait; follow vms/images.md#install-from-an-iso 2; grep -o display=vnc vms/desk/spec; list_risks; clean_up
running
display=vnc
