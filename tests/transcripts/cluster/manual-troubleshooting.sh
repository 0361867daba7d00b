# The commands of docs/troubleshooting.md, and those of docs/installing.md that install nothing. It follows services.sh.
$ for name in systemctl journalctl; do eval "$name() { :; }"; export -f $name; done
$ shown() { grep "$@" $SCRATCH/output; }
$ export BLIXARD_NAME=alpha BLIXARD_MOUNT=$PWD BLIXARD_IMAGES=$(value nodes/alpha images-directory)
$ blixard volume create data size=32M; up one web node=alpha mount=data:/data publish=8080:80
$ follow troubleshooting.md#troubleshooting; shown -E '^(quorum|state) '
quorum yes
state running
$ follow troubleshooting.md#a-vm-does-not-start-or-stays-waiting; shown -E '^(state |alpha:)'
state running
alpha: ...
# These two commands need a terminal.
$ here='/^blixard console/d; /^blixard top/d'
$ follow troubleshooting.md#launch-never-returns-or-exec-and-ssh-do-not-answer; cat $SCRATCH/output
state running
guest ready
$ follow troubleshooting.md#a-vm-is-slow; shown ^accelerator
accelerator ...
$ follow troubleshooting.md#a-guest-has-no-network; shown -c '^ok  *firewall '
1
$ follow troubleshooting.md#a-published-port-is-closed; shown 8080
web   alpha  8080:80
...publish=8080:80...

# The first command fails, so the script goes on after errors.
$ blixard set web protect=yes; here="1s|^|set +e; cd $PWD; |"
$ follow troubleshooting.md#a-write-fails-with-only-an-errno; cat $SCRATCH/output; here=
...: echo: write error: Device or resource busy
2...Z VM web is protected; lift that with 'echo set protect=no > vms/web/ctl'
$ blixard set web protect=no; follow troubleshooting.md#permission-is-denied; cat $SCRATCH/output
user root
role admin
...
$ blixard new jobs cmd=true in=none need=gpu >/dev/null 2>&1
$ follow troubleshooting.md#a-job-stays-pending-or-ready; shown ^alpha
alpha has no label gpu
$ echo cancel >jobs/1/ctl; as ann whoami >/dev/null; eventually grep ^file-systems vms/web/status
$ follow troubleshooting.md#a-disk-is-full; shown -E '^(disk |/|name )'
disk healthy
/=...% /data=...%
name ann
disk 0
$ follow troubleshooting.md#a-mount-hangs-or-fails; shown ^quorum
quorum yes

# Nothing listens on the hook's port.
$ blixard hook create chat url=http://127.0.0.1:9/hook allow-private=yes events=job.dead >/dev/null
$ follow troubleshooting.md#a-webhook-sends-nothing; shown ^state
state active
$ eventually has hooks/chat backlog 1; blixard hook delete chat
$ blixard plan create nightly dir=$SCRATCH/absent/backups 2>/dev/null; fails blixard plan run nightly 2>/dev/null
$ follow troubleshooting.md#a-backup-fails; shown -E '^(nightly|error) '
nightly  failed ...
error .../absent: No such file or directory...
$ follow troubleshooting.md#the-cluster-is-degraded; shown ^health; blixard plan delete nightly
health degraded
health-reason backup plan nightly has failed
health healthy
$ blixard launch tiny pinned memory=64M node=beta --no-wait >/dev/null; cat vms/pinned/wait; blixard node drain beta
running
blixard: warning: node beta still has ... of its VMs...
$ eventually grep ^stays nodes/beta/status; follow troubleshooting.md#a-drain-does-not-finish; cat $SCRATCH/output
stays vms/2: no capacity: it requires node=beta...
$ blixard node undrain beta; clean_up

$ lab kill gamma; eventually has nodes/gamma state lost; follow troubleshooting.md#a-node-is-lost; shown ^gamma
gamma ... lost ...
$ lab kill beta; eventually has . quorum no; follow troubleshooting.md#there-is-no-leader-or-no-quorum
$ shown -v ^leader
voters 3
quorum no

$ here="/^blixard/!d; s|/usr/local|$SCRATCH|"; follow installing.md#with-cargo 2; ls $SCRATCH/share/man/man1/blixard.1
.../blixard.1
$ here='/bash)$/!d; s/$/; complete -p blixard/'; follow installing.md#with-cargo 3; cat $SCRATCH/output
complete ... blixard
