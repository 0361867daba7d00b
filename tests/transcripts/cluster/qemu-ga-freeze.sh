# A journal that needs no recovery shows that the file system was frozen.
$ has_clean_backup() { blixard backup create app $SCRATCH/$1 >/dev/null 2>&1 && blixard backup restore $SCRATCH/$1 --name $1 >/dev/null 2>&1 && blixard cat vms/$1/disk >$SCRATCH/read && qemu-img convert $SCRATCH/read $SCRATCH/raw && e2fsck -fn $SCRATCH/raw >/dev/null 2>&1 && debugfs -R ls $SCRATCH/raw 2>&1 | grep -q ' 1[0-9] ' && ! dumpe2fs -h $SCRATCH/raw 2>&1 | grep needs_recovery; }
$ eventually grep -a 'wrote 12' vms/app/log; has_clean_backup before
$ blixard migrate app >/dev/null; value vms/app node; has_clean_backup after
beta

# The daemon dies while the freeze begins. The guest is thawed although no daemon runs.
$ console=$(ls $SCRATCH/beta/data/vms/1/*/console.out); guest app 'touch /data/slow-freeze'
$ said() { [ $(grep -ac "appliance: $1" $console) -ge $2 ]; }; goes_on() { eventually said wrote $(($(grep -ac wrote $console) + 3)); }
$ echo snapshot name=killed >vms/app/ctl; eventually said freeze 2; lab kill beta; eventually said thaw 2; goes_on
$ lab start beta; cat vms/app/wait; eventually guest app 'echo >/data/written'
running

# QEMU is also paused then. The guard waits until the next daemon has resumed the guest.
$ freeze_slowly() { local n=$(grep -ac 'appliance: freeze' $console); echo snapshot >vms/app/ctl && eventually said freeze $((n + 1)); }
$ freeze_slowly; lab kill beta; echo '{"execute": "qmp_capabilities"} {"execute": "stop"}' | socat - UNIX:${console%/*}/qmp,shut-none | grep -c STOP
1
$ sleep 2; lab start beta; cat vms/app/wait; eventually guest app 'echo >/data/written'; goes_on
running

# The guard dies with the daemon, as under `systemctl kill`. The next daemon thaws the guest.
$ freeze_slowly; kill -KILL $(pgrep -P $(pgrep -of "serve .*$SCRATCH/beta/") -f thaw-guard); lab kill beta
$ sleep 8; thaws=$(grep -ac thaw $console); lab start beta; cat vms/app/wait; eventually guest app 'echo >/data/written'; goes_on; said thaw $((thaws + 1))
running
$ guest app 'rm /data/slow-freeze'; ctl app 'snapshot name=last'; grep frozen vms/app/snapshots/last/status
frozen yes

# A freeze that fails is reported.
$ guest app 'echo exit 1 >>/hook'; blixard snapshot create app unfrozen
blixard: warning: ...could not freeze...
unfrozen
$ clean_up
