# Volumes without a running guest.
$ head -c 4M /dev/urandom >$SCRATCH/raw; blixard image import noise $SCRATCH/raw >/dev/null
$ holds() { cp volumes/$1/data $SCRATCH/out && qemu-img compare -q $SCRATCH/out $SCRATCH/raw || echo differs; }
$ blixard volume create first image=noise size=8M >/dev/null; holds first
$ blixard volume create second size=8M >/dev/null; cp $SCRATCH/out volumes/second/data; holds second
$ echo rubbish | cat 2>/dev/null >volumes/second/data; cat volumes/second/wait; holds second
ready
$ rm -rf volumes 2>/dev/null; holds first

$ blixard volume create first size=8M
...exists...
$ blixard volume create a-name-that-is-no-serial size=8M
...20...
$ blixard write volumes/first/ctl 'set size=4M'
...invalid...

# A drain moves detached volumes.
$ old=$(value volumes/first node); echo drain >nodes/$old/ctl; eventually has nodes/$old schedule drained
$ grep -c $old volumes/list; holds first; holds second; echo undrain >nodes/$old/ctl
0

# A volume has one VM, of its own owner, and outlives it.
$ for vm in a b; do blixard new vms name=$vm image=noise memory=32M node=$old >/dev/null; done
$ ctl a 'attach volume=first'; ctl b 'attach volume=first'
...busy...
$ blixard write volumes/first/ctl delete
...busy...
$ blixard new users name=ann role=operator disk-max=10M >/dev/null; echo 'set owner=ann' >volumes/second/ctl
$ ctl a 'attach volume=second'
...ann...
$ blixard write volumes/second/ctl 'set size=16M'
...quota...
$ ctl a start; has volumes/first node $old && ctl a kill && ctl a 'snapshot name=s'
$ blixard volume create third from=a/s/first >/dev/null; holds third
$ echo delete >vms/a/ctl; eventually has volumes/first snapshots 0; holds first

$ ctl b 'set hardware=0'; ctl b start; ctl b 'attach volume=first'
...hardware=latest...
$ ctl b kill; ctl b 'set hardware=latest'
$ for n in $(seq 17); do echo name=v$n size=1M >volumes/new; cat volumes/v$n/wait >/dev/null; ctl b "attach volume=v$n"; done
...16...

# No system runs in this guest, so nothing releases a device.
$ ctl b start; ctl b 'detach volume=v1'; cat vms/b/state; value volumes/v1 vm
device-error ...release...
running
2
$ clean_up
