# BLIXARD_PLAN_RUNS sets the number of runs. The guest keeps rewriting the first MiBs of its disk and of a volume.
$ runs=${BLIXARD_PLAN_RUNS:-300} dir=$SCRATCH/backups; blixard volume create data size=8M
$ launch db disk=16M node=alpha volume=data; scribble db 0 1 2 3; blixard plan create often dir=$dir node=beta keep-last=3
$ guest db "setsid sh -c 'while :; do for d in /dev/vd?; do dd if=/dev/urandom of=\$d bs=4k count=1 seek=\$((RANDOM % 16 + RANDOM % 2 * 256)) conv=fsync; done; usleep 100000; done' >/dev/null 2>&1 &"
$ files() { find "$@" -type f -printf '%s %b\n' | awk '{ bytes += $1; blocks += $2 } END { print NR, int(bytes / 1024), int(blocks / 2) }'; }
$ daemon() { echo $(awk '/^RssAnon/ { print $2 }' /proc/$1/status) $(ls /proc/$1/fd | wc -l); }
$ pids=$(for node in alpha beta; do pgrep -f "^[^ ]*blixard serve .*--data $SCRATCH/$node/data"; done; value vms/db pid)
$ sample() { cat vms/db/wait volumes/data/wait >/dev/null; echo $(files $SCRATCH/alpha/data/{vms,volumes} -name '*.qcow2') $(files $dir/{chunks,manifests}) $(ls $dir/clusters | wc -l) $(for pid in $pids; do daemon $pid; done); }

# The ring of events and the log's cache are bounded. They are filled first, so that any growth is a leak.
$ note=$(printf %0200d 0); for write in $(seq 400); do printf "set note=$write-%s-$note\n" {1..48} | blixard write vms/db/ctl >/dev/null; done
$ for run in $(seq $runs); do blixard plan run often || break; sample; done >$SCRATCH/samples; [ $(wc -l <$SCRATCH/samples) = $runs ]

# The least value of the last sixth is compared with the greatest of the second sixth.
# The slack is for connections that come and go, and for the allocator, which settles only after some 350 runs.
$ column() { cut -d' ' -f$1 $SCRATCH/samples | sed -n "$2p" | sort -n | sed -n "$3p"; }
$ level() { early=$(column $2 $((runs / 6 + 1)),$((runs / 3)) '$') late=$(column $2 $((runs * 5 / 6 + 1)),$runs 1); [ $late -le $((early + $3)) ] || echo "$1 grew from $early to $late"; }
$ level layers 1 0; level 'their KiB' 2 0; level 'their allocated KiB' 3 0
$ level 'files of backups' 4 0; level 'their KiB' 5 64; level 'backups of the cluster' 7 0
$ level "alpha's KiB" 8 12288; level "alpha's descriptors" 9 2; level "beta's KiB" 10 12288; level "beta's descriptors" 11 2
$ level "QEMU's KiB" 12 8192; level "QEMU's descriptors" 13 0
$ value vms/db snapshots; ls $dir/manifests | wc -l; blixard plan verify often; blixard plan delete often; clean_up
1
3
