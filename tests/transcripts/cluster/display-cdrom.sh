# Continues display.sh.

# These viewers ask for exclusive access by default.
$ Xvfb -displayfd 3 -nolisten tcp 3>$SCRATCH/x 2>/dev/null & x=$!; blixard console desk --vnc=5998 >/dev/null & relay=$!
$ eventually test -s $SCRATCH/x; eventually grep -q ':176E 00000000:0000 0A' /proc/net/tcp
$ view() { DISPLAY=:$(<$SCRATCH/x) HOME=$SCRATCH xtigervncviewer 127.0.0.1::5998 2>$SCRATCH/$1 & viewers+=($!); }
$ for viewer in one two; do view $viewer; eventually grep 'Using pixel format' $SCRATCH/$viewer; done
$ gvnccapture -q 127.0.0.1:98 $SCRATCH/gtk.png; ss -Htn state established '( dport = 5998 )' | wc -l
2
$ kill "${viewers[@]}" $relay $x; wait 2>/dev/null

# Sessions are recorded, without their arguments.
$ echo >vms/desk/console; blixard exec desk -- true hunter2
$ sessions() { blixard sql --csv "select distinct name, actor, message from events where event = 'session' order by 3" | tr -d '\r'; }
$ eventually eval 'sessions | grep true'; sessions
name,actor,message
desk,root,console
desk,root,exec program=sh
desk,root,exec program=true
desk,root,vnc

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
blixard: VM desk is stopped; start it with 'blixard start desk'
[exit 125]

# The port of a deleted VM is free when the command returns.
$ launch plain disk=8M publish=8080:80 node=beta; blixard console plain --vnc
blixard: ...has no display...
[exit 1]
$ rsync -a vms/plain/ $SCRATCH/copy 2>/dev/null; echo $?; cmp vms/plain/spec $SCRATCH/copy/spec; test ! -e $SCRATCH/copy/disk
23
[exit 23 0]
$ ctl plain kill; blixard delete plain; blixard new vms image=tiny publish=8080:80
4
$ clean_up
