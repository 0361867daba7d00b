# Two guests run on beta. One writes records. The other has never written, and so holds no lock.
$ launch busy disk=8M node=beta ha=restart $STORAGE & launch idle disk=8M node=beta ha=restart $STORAGE; wait
$ ctl busy 'set node='; ctl idle 'set node='; echo cordon >nodes/alpha/ctl; log=$SCRATCH/beta/data/vms
$ busy_log=$log/$(value vms/busy id)/*/console.out idle_log=$log/$(value vms/idle id)/*/console.out
$ write_records busy; eventually grep -a 'record 20\.' vms/busy/log
$ eventually grep ^blixard_cluster_storage_free metrics; grep -o '^blixard_cluster_storage_[a-z_]*' metrics
blixard_cluster_storage_healthy
blixard_cluster_storage_used_bytes
blixard_cluster_storage_free_bytes
$ guest idle 'setsid sh -c "sleep 20; echo stale | dd of=/dev/vda conv=sync oflag=direct" >/dev/console 2>&1 &'

# Their processes and fences freeze, and the daemon dies. They stay frozen until Ceph has forgotten them.
$ lab qemu beta; old=$REPLY fences=$(ps -o ppid= $REPLY); kill -STOP $fences $old; lab partition gamma; lab kill beta
$ eventually sh -c "rbd status $(disk_in_ceph idle) | grep 'Watchers: none'"; lab heal
$ for vm in busy idle; do eventually has vms/$vm node gamma; eventually has vms/$vm state running; done
$ last_record() { grep -ao 'record [0-9]*\.' $1 | tail -1 | tr -dc 0-9; }; has_records busy $(last_record $busy_log)
$ guest busy 'dd if=/dev/zero of=/dev/vda bs=1M count=8 conv=fsync 2>/dev/null'; stamp idle new; before=$(sums busy)

# The old guests go on. A failed write pauses one, and a failed read is an error in the guest.
$ is_refused() { grep -a 'I/O error' $1 || qemu_status ${1%/*} | grep io-error; }
$ kill -CONT $old; eventually is_refused $idle_log; eventually is_refused $busy_log
$ [ "$(sums busy)" = "$before" ] && stamps idle
: new
$ kill -CONT $fences; lab start beta; eventually has nodes/beta state up; ctl idle kill

# A host dies with everything on it.
$ write_records busy; eventually grep -a 'record 20\.' ${busy_log/beta/gamma}; lab qemu gamma; old=$REPLY
$ lab kill gamma; kill -KILL $old; eventually has vms/busy node beta; eventually has vms/busy state running
$ has_records busy $(last_record ${busy_log/beta/gamma}); lab start gamma; clean_up; rbd namespace ls vms
