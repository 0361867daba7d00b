# The layer that forks share counts against the quota before it exists.
$ as ann launch tiny own memory=128M disk=40M node=alpha >/dev/null 2>&1; ctl own 'set node='; start_counter own
$ guest own 'yes | dd of=/dev/vda bs=1M count=40 iflag=fullblock oflag=direct 2>/dev/null'; ctl own 'snapshot name=warm memory=yes'
$ echo 'set disk-max=280M' >users/ann/ctl; as ann fork own/warm --count 2
blixard: ...over quota...
[exit 1]

# A drain begins while a fork loads its memory.
$ echo 'set disk-max=1G' >users/ann/ctl
$ lab hold alpha memory-loaded; as ann fork own/warm name=copy --no-wait >/dev/null; lab await; echo drain >nodes/alpha/ctl
$ lab release; for vm in own copy; do eventually has vms/$vm node beta; count $vm; done
1
1

# The agent answers, but a step in the guest hangs: nobody reads the pipe that gets the fork's host name.
$ guest own 'rm -f /etc/hostname; mkfifo /etc/hostname'; ctl own 'snapshot name=stuck memory=yes'
$ blixard fork own/stuck
blixard: ...cannot get its own identity: its guest agent is connected, but the guest has not finished within 120s...
[exit 1]

# The agent has died before the save.
$ guest own 'setsid sh -c "sleep 1; killall -STOP blixard-guest; echo frozen >/dev/console" >/dev/null 2>&1 &'
$ eventually grep -a frozen vms/own/log; ctl own 'snapshot name=dead memory=yes'; ctl own suspend; echo resume >vms/own/ctl
$ blixard fork own/dead
blixard: ...cannot get its own identity: its guest agent does not answer...the forks are deleted
[exit 1]
$ eventually grep '^error its clock' vms/own/status; clean_up
