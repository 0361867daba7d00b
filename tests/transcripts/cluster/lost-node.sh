# A drain, and a lost node as people see it.
$ for vm in a b; do launch $vm node=beta; blixard set $vm node=; done; blixard migrate a b --to gamma
gamma
gamma
$ blixard node drain gamma --wait; value nodes/gamma vms; blixard node undrain gamma
drained
0
$ launch pinned node=gamma disk=8M; blixard node drain gamma --wait
failed
blixard: stays vms/3: ...requires node=gamma...
blixard: node gamma: it is not empty...
[exit 1]
$ blixard node undrain gamma; lab kill gamma; eventually has nodes/gamma state lost
$ blixard list node-lost=yes | awk '{ print $1, $2, $3 }'; value . vms-node-lost; grep ^blixard_cluster_vms_on_lost metrics
name state health
pinned running node-lost
1
blixard_cluster_vms_on_lost_nodes 1
$ screen() { tmux -S $SCRATCH/tmux "$@"; }; screen new -d -x 120 -y 30 'blixard top'
$ eventually eval 'screen capture-pane -p | grep "pinned.*node-lost"'; screen kill-server
$ echo n | script -qc 'blixard node forget gamma' /dev/null | grep -o 'VMs whose.*pinned\|not confirmed'
VMs whose disks and snapshots are given up (1): pinned
not confirmed
$ lab start gamma; eventually has . vms-node-lost 0; grep -c node-lost vms/pinned/status; awk '$2 == "pinned" { print $NF }' vms/list
0
-
[exit 1 0]
