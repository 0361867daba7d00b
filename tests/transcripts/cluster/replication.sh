# The plan is on alpha. The link from gamma is slow, and web and db run on beta.
$ blixard node cordon alpha gamma; launch web disk=8M; launch db disk=8M; blixard node undrain alpha gamma; launch large node=gamma disk=512M; blixard kill large >/dev/null
$ head -c 256M /dev/urandom >$SCRATCH/random; qemu-io -c "write -q -s $SCRATCH/random 0 256M" $(files_of vms/large)/disk.qcow2
$ gamma=$(pgrep -f "^[^ ]*blixard serve .*--data $SCRATCH/gamma/data"); on_gamma() { nsenter --net=/proc/$gamma/ns/net "$@"; }
$ on_gamma tc qdisc add dev eth0 root tbf rate 4mbit burst 32k latency 50ms
$ blixard plan create often dir=$SCRATCH/backups node=alpha keep-last=2 every=10s
blixard: warning: it saves the whole cluster and prunes every 10s; set upkeep-every=1h...
blixard: warning: damaged chunks would go unnoticed...
$ is_saved_after() { [[ $(value vms/$1 recovery-point) > $2 ]]; }; save_anew() { eventually is_saved_after $1 $(date -u +%FT%T.%3NZ); }
$ save_anew db

# The migration is held until the end. Both slow VMs are overdue, while the other is saved, pruned and verified.
$ lab hold beta migration-send; eventually sh -c 'echo migrate node=alpha >vms/db/ctl'; lab await
$ for round in 1 2 3; do save_anew web; blixard plan verify often; done; eventually has backups/often state overdue
$ value vms/web backup-error; value vms/db backup-error; value vms/large would-lose; ls $SCRATCH/backups/clusters | grep -q often
plan often: it is overdue...
everything
$ blixard sql --csv "select count(*) from events where name = 'web' and event like 'backup%'" | tail -1
0
