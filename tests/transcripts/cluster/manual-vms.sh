# The tasks of docs/vms/vms.md, migration.md, sleep.md and devices.md.
$ home=$SCRATCH/home; here='s/launch debian/launch tiny/; s/memory=1G/memory=128M/; s/\(disk=[12]0\)G/\1M/'
$ echo cordon >nodes/beta/ctl; follow vms/vms.md#create-a-vm; grep '^state ' $SCRATCH/output
state running
$ echo uncordon >nodes/beta/ctl; follow vms/vms.md#change-a-vm; cat $SCRATCH/output
blixard: warning: web needs a restart for cpus=2
$ follow vms/vms.md#grow-a-disk; follow vms/vms.md#upgrade-the-virtual-hardware
$ follow vms/vms.md#restart-a-vm-automatically; follow vms/migration.md#migrate-between-different-cpus
$ grep -oE '(restart|cpu-model|hardware)=[^ ]*' vms/web/spec | sort | xargs
cpu-model=baseline hardware=3 restart=always
$ follow vms/vms.md#start-and-stop-a-vm; cat $SCRATCH/output
web stopped
web running
web running
$ follow vms/vms.md#check-a-vms-state; cat $SCRATCH/output; guest web 'nproc; cat /sys/block/vda/size'
web ready
running
2
40960

$ follow vms/migration.md#move-a-vm; value vms/web node
beta
$ blixard migrate web alpha >/dev/null; follow vms/migration.md#limit-the-bandwidth; value vms/web node
beta

# At this rate the migration cannot end before it is cancelled.
$ blixard migrate web alpha --bandwidth 1M --no-wait; follow vms/migration.md#cancel-a-migration
$ cat vms/web/wait; value vms/web node
running
beta

$ blixard rename web site; follow vms/sleep.md#let-a-vm-sleep; follow vms/sleep.md#free-a-sleeping-vms-memory-and-cpus
$ grep -oE '(idle|reserve)=[^ ]*' vms/site/spec | xargs; blixard set site tree=self
idle=10m reserve=no
$ documented vms/sleep.md#keep-a-vm-awake-during-a-long-task | blixard cp - site:/task
$ guest site 'printf "#!/bin/sh\nsleep 1d\n" >/bin/long-task; chmod +x /bin/long-task; setsid sh /task >/out 2>&1 &'

# The node looks for the open file only when the idle time has passed.
$ blixard set site idle=10s; eventually grep '^kept-awake-by .*self/awake' vms/site/status
$ blixard set site idle=0 reserve=yes; blixard rename site web

$ blixard kill web >/dev/null; follow vms/vms.md#export-or-replace-a-disk; cat $SCRATCH/output
stopped

# The block has two alternatives.
$ here='/--force/d' follow vms/vms.md#delete-a-vm; test ! -e vms/web
$ launch web; here='/--force/!d' follow vms/vms.md#delete-a-vm; test ! -e vms/web

# The remaining guests have no agent, so launch must not wait for one.
$ truncate -s 8M $SCRATCH/blank; blixard image import debian $SCRATCH/blank >/dev/null
$ for name in rescue win11-iso; do blixard image import $name /usr/lib/grub-rescue/grub-rescue-cdrom.iso; done
ready
ready
$ here='s/launch debian .*/& memory=128M --no-wait/; s/memory=4G disk=64G/memory=128M disk=8M/'
$ follow vms/devices.md#use-uefi-secure-boot-or-a-tpm 1; cat vms/safe/wait; blixard kill safe >/dev/null
running
$ follow vms/devices.md#use-uefi-secure-boot-or-a-tpm 2; cat vms/safe/wait
stopped
$ blixard cat vms/safe/efivars | cmp - /usr/share/OVMF/OVMF_VARS_4M.fd
$ follow vms/devices.md#install-windows; cat vms/desk/wait; value vms/desk tpm; blixard delete --force desk
running
yes

# The console serves viewers until it is interrupted.
$ here='s/launch debian desk/launch tiny desk memory=128M cdrom=rescue/; s/.*--vnc$/& \& echo $! >console/'
$ follow vms/devices.md#see-a-vms-screen; head -c 4 $home/shot.png | tail -c 3; echo
PNG
$ eventually grep '^ready 127.0.0.1:' $SCRATCH/output; kill $(<$home/console)
$ blixard vm eject desk; follow vms/devices.md#insert-or-eject-a-cd-rom; fails grep cdrom=rescue vms/desk/spec
$ blixard delete --force desk
$ blixard launch rescue old memory=128M disk=8M grace=1s --no-wait >/dev/null; cat vms/old/wait
running
$ follow vms/devices.md#run-a-guest-without-virtio-drivers; grep -ac e1000e /proc/$(value vms/old pid)/cmdline
1
$ clean_up
