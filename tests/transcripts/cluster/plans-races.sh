# Saves, pruning, verification and the off-site copy run together, and are killed at random. BLIXARD_SEED repeats a run.
$ RANDOM=${BLIXARD_SEED:-1} dir=$SCRATCH/backups names='a b c'; export RESTIC_PASSWORD=sesame RESTIC_REPOSITORY=$SCRATCH/offsite RESTIC_CACHE_DIR=$SCRATCH/cache
$ echo sesame | blixard secret set key 2>/dev/null; for name in $names; do launch $name disk=8M node=alpha; scribble $name 5 6; done

# Each guest keeps writing one of a few sectors to its first MiBs, so saves want the chunks that pruning has given up.
$ for name in $names; do guest $name 'dd if=/dev/vda bs=1M skip=4 2>/dev/null | md5sum' | cut -c -32 >$SCRATCH/$name.sum; done
$ for name in $names; do guest $name "setsid sh -c 'while :; do for at in 0 1 2 3; do echo \$((RANDOM % 5)) | dd of=/dev/vda seek=\$((at * 2048)) conv=sync,fsync; done; sleep 1; done' >/dev/null 2>&1 &"; done
$ blixard plan create often dir=$dir node=beta keep-last=2 every=10s offsite=$RESTIC_REPOSITORY password=key 2>/dev/null; blixard plan run often

# A listed backup has its chunks, the fixed half of its disk, and a digit at the start of each other MiB.
$ is_right() { blixard backup restore $1 --backup $2 --name copy node= >/dev/null 2>$SCRATCH/error && blixard cat vms/copy/disk >$SCRATCH/read && qemu-img convert $SCRATCH/read $SCRATCH/raw && blixard delete copy >/dev/null && [ $(tail -c 4M $SCRATCH/raw | md5sum | cut -c -32) = $(<$SCRATCH/${2%@*}.sum) ] && [[ $(head -c 4M $SCRATCH/raw | tr -d '\0\n') =~ ^[0-4]{4}$ ]]; }
$ check() { for backup in $(ls $1/manifests | grep -v '\.new$'); do is_right $1 $backup || { echo "$backup is wrong"; cat $SCRATCH/error; }; done; }
$ children() { pgrep -P $(pgrep -f "^[^ ]*blixard serve .*--data $SCRATCH/beta/data") -f run-backup; }
$ kill_child() { local pids=($(children)); [ ${#pids[@]} = 0 ] || kill -KILL ${pids[RANDOM % ${#pids[@]}]} 2>/dev/null; }
$ step() { case $((RANDOM % 8)) in 0) lab kill beta; lab start beta ;; 1 | 2) kill_child ;; 3) echo verify >backups/often/ctl ;; 4) blixard backup create a often --plan >/dev/null ;; *) echo run >backups/often/ctl ;; esac; }
$ for turn in $(seq 120); do step 2>/dev/null || true; sleep $((RANDOM % 2)).$((RANDOM % 10)); blixard backup verify $dir | sed '/ ok$/d'; done

$ blixard plan pause often; cat backups/often/wait >/dev/null; check $dir; [ $(wc -l <$dir/expired) -gt 30 ]
blixard: warning: it is paused, and saves nothing...
$ copies=$(restic snapshots --json --tag complete | jq -r '.[].id'); [ -n "$copies" ]
$ for copy in $copies; do rm -rf $SCRATCH/fetched; blixard backup fetch $RESTIC_REPOSITORY $SCRATCH/fetched --snapshot $copy >/dev/null; check $SCRATCH/fetched; done

# A run without faults leaves nothing of the killed ones.
$ blixard plan run often; blixard plan verify often; find $dir -name '*.new' -o -path '*/claims/*-*' -o -name offsite-staging; value backups/often offsite-held
0
$ blixard plan delete often; clean_up
blixard: warning: no plan saves a, b...
