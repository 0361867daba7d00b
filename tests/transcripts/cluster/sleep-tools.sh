$ . $REPOSITORY/tests/transcripts/cluster/names.bash; blixard image import pg $BLIXARD_POSTGRES member=old >/dev/null
$ blixard launch pg db memory=384M env=POSTGRES_PASSWORD=sesame publish=5432:5432 check=tcp:5432 check-every=2s >/dev/null 2>&1
$ sql() { psql -qAt postgresql://postgres:sesame@127.0.0.1 -c "$1"; }; eventually sql 'select 1'; blixard set db idle=10s 2>/dev/null

# Its health checks do not count as use, but a silent connection does.
$ falls_asleep db; grep ^vms-unhealthy status; sql 'select 7 from pg_sleep(30)'; value vms/db generation; blixard delete -f db
vms-unhealthy 0
7
2
$ ssh-keygen -q -t ed25519 -N '' -f $SCRATCH/key; options=(-n -i $SCRATCH/key -oUserKnownHostsFile=/dev/null -oStrictHostKeyChecking=no -oLogLevel=ERROR -l debian)
$ blixard image import debian $BLIXARD_CLOUD_IMAGE >/dev/null; blixard launch debian box memory=512M "ssh-key=$(cat $SCRATCH/key.pub)" publish=2222:22 idle=10s >/dev/null 2>&1
$ falls_asleep box; ssh "${options[@]}" -p 2222 10.98.0.1 id -un; falls_asleep box; blixard ssh box "${options[@]}" id -un; blixard delete -f box
debian
debian

# The file `awake`, a busy CPU and a command each keep a VM running while another falls asleep twice.
$ mount -t tmpfs -o size=2g tmpfs $SCRATCH/alpha/data/vms; trap "umount -l $SCRATCH/alpha/data/vms" EXIT
$ for vm in held busy used dev; do launch $vm disk=2M storage=local tree=self; done; start_counter dev
$ guest held 'setsid sleep 1d </n/blixard/self/awake >/dev/null 2>&1 &'; guest busy 'setsid yes >/dev/null 2>&1 &'; guest used 'sleep 1d' 2>/dev/null &
$ blixard set held busy used dev idle=10s; falls_asleep dev; blixard run 'echo job' vm=dev -f 2>/dev/null; falls_asleep dev; cat vms/{held,busy,used}/state | xargs
job
running running running
$ guest held 'killall sleep'; blixard delete -f busy used; echo >vms/dev/console; count dev; falls_asleep held; blixard stop held
1
held stopped

# A VM that needs it wakes it. A change of its hardware does not, but keeps it awake after its next wake.
$ falls_asleep dev; launch app after=dev; cat vms/dev/state; blixard delete -f app; falls_asleep dev; blixard set dev cpus=2 2>/dev/null; cat vms/dev/state; blixard resume dev; value vms/dev warning; blixard set dev cpus=1
running
asleep
dev running
it cannot sleep: it needs a restart for cpus=2

# On a full disk it runs on.
$ falls_asleep dev; blixard exec -n dev -- true; cat vms/dev/wait; mount -o remount,size=1040m $SCRATCH/alpha/data/vms; eventually grep 'no space left' vms/dev/status; count dev; clean_up
running
2
