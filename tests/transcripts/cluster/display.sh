# The display and the CD-ROM of guests on the other node.
$ launch desk display=vnc node=beta
$ guest desk 'setsid head -n 1 </dev/tty1 >/typed 2>&1 &'

# A viewer that disconnects at once loses no key.
$ for key in h e l l o; do vnc desk key $key; done; vnc desk key enter capture $SCRATCH/vnc.png
$ eventually guest desk 'grep -x hello /typed'
$ cp vms/desk/screen $SCRATCH/screen.png; head -c 4 $SCRATCH/screen.png | tail -c 3; echo
PNG

$ blixard image import rescue /usr/lib/grub-rescue/grub-rescue-cdrom.iso >/dev/null
$ blixard image import ipxe /usr/lib/ipxe/ipxe.iso >/dev/null
$ blixard launch rescue old memory=128M disk=8M disk-bus=sata nic-model=e1000e node=beta --no-wait; vnc old key shift
2
$ eventually grep -a 'GNU GRUB' vms/old/log; value vms/old display
vnc
$ holds() { ls -l /proc/$(value vms/old pid)/fd | grep -q $(value images/$1 sha256); }
$ holds rescue && blixard write images/rescue/ctl delete
...busy...
[exit 1]
$ ctl old eject; ! holds rescue && blixard write images/rescue/ctl delete && echo deleted
deleted
$ ctl old 'insert image=ipxe'; ctl old 'set node='; ctl old 'migrate node=alpha'; holds ipxe && value vms/old node
alpha
$ ctl old kill; ctl old eject; echo start >vms/old/ctl; eventually grep 'no bootable device' vms/old/status
$ ctl desk kill; blixard console desk
blixard: ...not running...
[exit 1]
$ blixard exec desk -- true
blixard: ...is not running...
[exit 125]

# The port of a deleted VM is free when the command returns.
$ launch plain disk=8M publish=8080:80 node=beta; blixard console plain --vnc
blixard: ...has no display...
[exit 1]
$ ctl plain kill; blixard delete plain; blixard new vms image=tiny publish=8080:80
4
$ clean_up
