# Alpha has hypervisor = "none", and no QEMU, qemu-img, nft or dnsmasq.
$ value nodes/alpha role; eventually has nodes/alpha health healthy; value . health
voter
healthy
$ BLIXARD_HYPERVISOR=none PATH=$SCRATCH/witness-programs $(which blixard) doctor --mount $PWD | grep '^failure\| qemu '
skipped  qemu         with hypervisor = "none", ...
$ blixard node cordon beta gamma; fails blixard volume create data size=8M; blixard node undrain beta gamma
blixard: ...no node that could create the volume...
$ grep -c '^adapter' nodes/alpha/status
0
[exit 1]

# A plan beside the disk warns, and protects nothing. The warning follows the VM.
# The plans of this test run only by hand.
$ blixard risks accept unverified; blixard risks accept plan-unscheduled
$ launch db disk=8M node=beta; blixard set db node=; value vms/db would-lose; blixard plan create one dir=$SCRATCH/one node=beta
everything
blixard: warning: its directory is on the same host as the disks of db, so 'node recover beta' cannot use these backups...
$ blixard plan run one; value vms/db would-lose; grep '^blixard_cluster_vm\(s_unprotected\|_\)' metrics
everything
blixard_cluster_vms_unprotected 1
blixard_cluster_vm_unsaved_disks{vm="1",name="db"} 1
$ blixard migrate db --to gamma; value backups/one warning; value vms/db would-lose; blixard plan set one node=gamma
gamma
...s
blixard: warning: the backups of plan one stay in ...
blixard: warning: its directory is on the same host as the disks of db...

# The witness holds a directory. The figure follows the clock, although the VM does not change.
$ blixard plan create two dir=$SCRATCH/two node=alpha; value backups/one warning; blixard plan run two; cat vms/db/wait
running
$ first=$(value vms/db would-lose); has_grown() { ! has vms/db would-lose $first; }; eventually has_grown
$ blixard volume create cache size=8M backup=no; ctl db 'attach volume=cache'; value vms/db unsaved-disks; grep -c ^blixard_cluster_vm_would_lose metrics
cache
1
$ ctl db kill; blixard plan run two; value vms/db would-lose; blixard plan verify two
unsaved-disks

# It keeps the quorum when a host is lost.
$ lab kill beta; eventually has nodes/beta state lost; blixard set db note=written; lab start beta; blixard plan delete one two; clean_up
blixard: warning: no plan saves db any longer...
