# The tasks of docs/cluster/production-cluster.md, clusters.md, operations.md and upgrading.md, and the setup of
# monitoring.md. The host's own commands do nothing here: `lab` starts and stops the daemons.
$ for name in systemctl journalctl poweroff apt; do eval "$name() { :; }"; export -f $name; done
$ export BLIXARD_NAME=alpha BLIXARD_MOUNT=$PWD BLIXARD_HYPERVISOR=simulated
$ export BLIXARD_IMAGES=$(value nodes/alpha images-directory); network=$(ip netns identify)
$ export here='s/advertise \(alpha\|HOST\)/advertise 10.98.0.1/; s/advertise beta/advertise 10.98.0.2/'
$ addresses=$here; cd $SCRATCH
# on_beta COMMAND...: runs it on beta's host.
$ beta="BLIXARD=unix!$SCRATCH/beta/data/sock BLIXARD_DATA=$SCRATCH/beta/data BLIXARD_MOUNT=$SCRATCH/beta/n"
$ on_beta() { nsenter --net=/run/netns/${network%0}1 env $beta BLIXARD_NAME=beta bash -c '"$@"' - "$@"; }
$ for node in alpha beta gamma; do lab kill $node; rm -r $node/data; done

# A cluster without an address, like that of ./run, gets one.
$ blixard cluster init lab >/dev/null; here+='; s/^blixard serve/echo $$ >pid; exec &/'
$ follow cluster/operations.md#run-the-node-as-a-service &
$ eventually grep ^ready output; kill -INT $(<home/pid); wait $!
$ lab start alpha; value nodes/alpha address; lab kill alpha; cd $SCRATCH; rm -r alpha/data
10.98.0.1...

$ follow cluster/production-cluster.md#create-the-cluster; lab start alpha
$ here="$addresses; s/TOKEN/$(blixard cluster invite)/"
blixard: warning: with a second voter, the death of either host...
$ on_beta follow cluster/production-cluster.md#join-the-other-nodes 1
$ lab start beta; lab start gamma --name gamma --join $(blixard cluster invite) --advertise 10.98.0.3
$ eventually has . raft-voters 3; follow cluster/production-cluster.md#join-the-other-nodes 2
$ grep -c ' up .* voter' $SCRATCH/output
3

# Prometheus scrapes with the token and the cluster's CA.
$ documented cluster/production-cluster.md#turn-on-the-dashboard-and-metrics >$SCRATCH/http.toml
$ lab stop alpha; lab start alpha --config $SCRATCH/http.toml; eventually has . quorum yes; blixard dashboard
https://10.98.0.1:5680/...
$ here="s/-o prometheus/-o root/; s|/etc/prometheus|$SCRATCH|"
$ follow cluster/monitoring.md#set-up-prometheus-and-grafana
$ bearer="Authorization: Bearer $(<$SCRATCH/blixard-token)"; authority=$SCRATCH/alpha/data/ca/ca.pem
$ curl -qsS --noproxy '*' --cacert $authority -H "$bearer" https://10.98.0.1:5680/metrics | grep ^blixard_node_quorum
blixard_node_quorum 1

$ here=; launch web node=beta; blixard set web node=; follow cluster/clusters.md#control-where-vms-run
$ head -1 $SCRATCH/output; grep -E '^(labels|memory-ratio|cpu-ratio) ' nodes/beta/status
beta: it requires node=beta
labels rack:3,ssd
memory-ratio 150%
cpu-ratio 400%
$ follow cluster/clusters.md#drain-a-node-for-maintenance; value nodes/beta vms; value vms/web state
1
running
$ blixard new vms name=db image=tiny memory=64M >/dev/null
$ follow cluster/clusters.md#keep-vms-running-when-a-node-fails; grep -o ha=restart vms/db/spec
ha=restart
$ follow cluster/clusters.md#extend-the-lease-for-a-restart; value nodes/beta lease
...m...

# The machine that has left joins again. The invitation comes from alpha.
$ follow cluster/clusters.md#remove-a-node; eventually test ! -e nodes/beta/status
$ eventually grep '^blixard: this node has been removed' $SCRATCH/beta/trace; lab kill beta
$ here="$addresses; s|^blixard cluster invite|token=\$(BLIXARD='$BLIXARD' &)|; s/TOKEN/\$token/"
$ on_beta follow cluster/clusters.md#add-a-node; lab start beta; eventually has . raft-voters 3

# It has joined with the first commands of that block, and now takes the place of gamma.
$ here='/invite\|join/d; s/beta/gamma/'; follow cluster/replace-a-host.md#replace-a-host-that-still-works 1
$ eventually test ! -e nodes/gamma/status; lab kill gamma; rm -r $SCRATCH/gamma/data; cd $SCRATCH/alpha/n
$ lab start gamma --name gamma --join $(blixard cluster invite) --advertise 10.98.0.3; eventually has . raft-voters 3

$ here=s/NAME/alpha/; follow cluster/operations.md#check-a-host
$ grep -E '^(ok +config|quorum|name) ' $SCRATCH/output
ok       config       valid; the node is running
quorum yes
name alpha
quorum yes
$ follow cluster/operations.md#change-the-clusters-settings; value . history-keep
30d
$ launch desk; follow cluster/operations.md#restart-the-daemon-or-reboot-the-host 2; value vms/desk state
stopped
$ follow cluster/operations.md#read-the-logs; grep history-keep $SCRATCH/output
... user=root ... result=done command='cluster set history-keep=30d'
$ eventually has_no_leaks; follow cluster/operations.md#find-leftover-processes-and-files; cat $SCRATCH/output

$ here='/^\.\/package/d'; follow cluster/upgrading.md#upgrade-a-cluster
$ stat -c %a $SCRATCH/home/before-upgrade.backup
600
$ blixard cluster restore $SCRATCH/home/before-upgrade.backup --check >/dev/null
$ follow cluster/upgrading.md#after-an-upgrade; grep -w upgrade $SCRATCH/output
ok       upgrade      the rules are ..., and nothing is left to do
