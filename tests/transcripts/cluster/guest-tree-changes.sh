# Continues guest-tree.sh.

# It removes only its own snapshots. Its mount outlasts a migration and its daemon, and reaches other nodes.
$ ctl agent 'snapshot name=kept'; inside agent 'echo remove-snapshot name=kept >self/ctl || echo remove-snapshot name=here >self/ctl; cat self/wait'
...Permission denied
running
$ ctl agent migrate; lab kill beta; lab start beta; eventually guest agent true
$ inside agent 'grep ^node self/status; exec 3<>vms/2/exec/new; echo cmd=hostname >&3; read n <&3; cat vms/2/exec/$n/out'
node beta
agent-2
$ inside agent-3 '(sleep 1; echo stop >self/ctl) >/dev/null 2>&1 &'; eventually has vms/3 state stopped
$ ctl agent-2 'set tree=none'; eventually guest agent-2 '! grep /n/blixard /proc/mounts'; ctl agent-2 'set tree=self'; inside agent-2 'cat self/state'
running

# Its job has a tree too, also after a restart of the job's daemon.
$ inside agent "echo \"image=tiny memory=128M tree=self cmd='cd /n/blixard; while :; do head -1 me; sleep 1; done'\" >jobs/new; head -1 jobs/1/out"
user jobs/1
$ eventually has jobs/1 state running; node=$(value jobs/1 node); lab kill $node; lab start $node; eventually head -1 jobs/1/out
$ timeout 100 head -c $(($(stat -c %s jobs/1/out) + 36)) jobs/1/out | tail -1
user jobs/1
$ blixard set agent-4 expires=0 protect=yes; blixard delete -f agent; cat jobs/1/wait; blixard list | cut -d ' ' -f 1 | xargs
blixard: agent is deleted; its children go too: agent-2 agent-3; its jobs end, with their VMs: jobs/1; protected children stay: agent-4
cancelled
name agent-4

# A container's entry point finds the mount, whatever its user.
$ $REPOSITORY/tests/fixtures/make-container '' '"User": "app"' | blixard image import box - >/dev/null; blixard set agent-4 protect=no
$ blixard launch box site memory=128M tree=self pid1=yes 'cmd=grep ^name /n/blixard/self/status && sleep 1d' >/dev/null; eventually grep 'name site' vms/site/log
$ clean_up
