# A journal that needs no recovery shows that the file system was frozen.
$ has_clean_backup() { blixard backup app $SCRATCH/$1 >/dev/null 2>&1 && blixard restore-vm $SCRATCH/$1 --name $1 >/dev/null 2>&1 && blixard cat vms/$1/disk >$SCRATCH/read && qemu-img convert $SCRATCH/read $SCRATCH/raw && e2fsck -fn $SCRATCH/raw >/dev/null 2>&1 && debugfs -R ls $SCRATCH/raw 2>&1 | grep -q ' 1[0-9] ' && ! dumpe2fs -h $SCRATCH/raw 2>&1 | grep needs_recovery; }
$ eventually grep -a 'wrote 12' vms/app/log; has_clean_backup before
$ blixard migrate app >/dev/null; value vms/app node; has_clean_backup after
beta

# The daemon dies while the freeze begins. The guest is thawed although no daemon runs.
$ console=$(ls $SCRATCH/beta/data/vms/1/*/console.out); guest app 'touch /data/slow-freeze'
$ said() { [ $(grep -ac "appliance: $1" $console) -ge $2 ]; }; goes_on() { eventually said wrote $(($(grep -ac wrote $console) + 3)); }
$ echo snapshot name=killed >vms/app/ctl; eventually said freeze 2; lab kill beta; eventually said thaw 2; goes_on
$ lab start beta; cat vms/app/wait; eventually guest app 'echo >/data/written'
running

# Its guard dies with it, as under an administrator's `systemctl kill`. The next daemon thaws the guest.
$ freezes=$(grep -ac 'appliance: freeze' $console); echo snapshot name=unguarded >vms/app/ctl; eventually said freeze $((freezes + 1))
$ daemon=$(awk '/^PPid/ { print $2 }' /proc/$(pgrep -nf 'thaw-guard [0-9]+$')/status); grep -qa $SCRATCH/beta /proc/$daemon/cmdline && kill -KILL $(pgrep -P $daemon -f thaw-guard); lab kill beta
$ sleep 5; lab start beta; cat vms/app/wait; eventually guest app 'echo >/data/written'; goes_on
running
$ guest app 'rm /data/slow-freeze'; ctl app 'snapshot name=last'; grep frozen vms/app/snapshots/last/status
frozen yes
$ clean_up
