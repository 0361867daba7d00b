$ blixard launch live dev memory=192M disk=8M tpm=yes display=vnc --no-wait >/dev/null; blixard volume create data size=8M >/dev/null
$ cat vms/dev/ready volumes/data/wait >/dev/null; ctl dev 'attach volume=data'; start_counter dev
$ data=/dev/$(guest dev 'cd /sys/block; dirname $(grep -lx data vd*/serial)'); tpm_define dev >/dev/null
$ put() { guest dev "echo $1 | dd of=$data conv=sync oflag=direct 2>/dev/null"; }; put old
$ tpm_write dev c0ffee00 >/dev/null; count dev; ctl dev 'snapshot name=warm memory=yes'; ctl dev suspend
1
$ ctl dev 'revert name=warm'
blixard: ...it is suspended; resume it...
[exit 1]
$ ctl dev resume; count dev; tpm_read dev; put new
2
c0ffee00
$ blixard fork dev/warm name=copy expire-volumes=no >/dev/null; count copy; tpm_read copy; guest copy "head -1 $data"; head -c 4 vms/copy/screen | tail -c 3; echo
2
c0ffee00
old
PNG

# A failed command leaves neither forks nor their volumes.
$ ctl copy kill; echo damage >>$(echo $SCRATCH/*/data/vms/1/*.memory); blixard fork dev/warm --count 2 protect=yes
blixard: ...it is damaged...the forks are deleted
[exit 1]
$ echo vms/[0-9]* volumes/data*
vms/1 vms/2 volumes/data volumes/data-2
$ clean_up
