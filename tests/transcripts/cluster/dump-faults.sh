# A file that is only in the journal is there, although the paused guest could not freeze its file system.
$ RANDOM=${BLIXARD_TEST_SEED:-1} dir=$SCRATCH/backups; blixard volume create data size=64M $STORAGE; up one web disk=200M mount=data:/data node=beta $STORAGE 2>/dev/null
$ guest web 'echo synced | dd of=/note conv=fsync 2>/dev/null'; blixard pause web >/dev/null; blixard snapshot create web paused >/dev/null 2>&1; blixard resume web >/dev/null
$ value vms/web/snapshots/paused frozen; blixard cp web/paused:/note -
no
synced

# Each version has other contents at the same places of both disks, and their sums are kept by the version's name.
$ blixard plan create often dir=$dir node=beta keep-last=2 >/dev/null 2>&1; declare -A sums; number=0
$ rewrite() { guest web 'mkdir -p /own; for file in /own/big /data/big; do dd if=/dev/urandom of=$file bs=1M count=12 conv=notrunc,fsync 2>/dev/null; done; cat /own/big /data/big | md5sum'; }
$ add() { local sum=$(rewrite) name=s$((++number)); blixard snapshot create web $name >/dev/null && sums[web/$name]=$sum && blixard plan run often >/dev/null && sums[$(ls $dir/manifests | tail -1)]=$sum; }
$ pick() { local all=("$@"); picked=${all[RANDOM % $#]}; }; snapshots() { ls vms/web/snapshots | grep -x 's[0-9]*'; }

# A slow pipe keeps the reader busy during the fault. It gets the right bytes, or an error and a correct start of them.
$ slowly() { while [ $(dd bs=1M count=1 iflag=fullblock status=none | tee -a $SCRATCH/got | wc -c) != 0 ]; do sleep 0.2; done; }
$ read_version() { : >$SCRATCH/got; (set -o pipefail; { blixard cp $1:/own/big - || exit; blixard cp $1:/data/big -; } 2>$SCRATCH/error | slowly); }
$ fault() { case $1 in 0 | 1) pick $(snapshots); blixard snapshot delete web $picked >/dev/null ;; 2) blixard plan run often >/dev/null; blixard plan run often >/dev/null ;; 3) lab kill beta; lab start beta ;; 4) lab kill alpha; lab start alpha ;; 5) blixard migrate web >/dev/null 2>&1 ;; esac; }
$ settle() { eventually has nodes/beta state up; eventually has nodes/alpha state up; eventually guest web true; cat vms/web/wait >/dev/null; }
$ turn() { add; pick $(printf 'web/%s\n' $(snapshots)) $(for backup in $(ls $dir/manifests); do [ -z "${sums[$backup]}" ] || echo $backup; done); version=$picked; blixard cp $version:/note - >/dev/null; }
$ check() { if wait $1; then whole=$((whole + 1)); [ "$(md5sum <$SCRATCH/got)" = "${sums[$version]}" ] || echo "$version is wrong"; else [ -s $SCRATCH/error ] && cmp -s -n $(stat -c %s $SCRATCH/got) $SCRATCH/got $SCRATCH/expected || echo "$version has failed wrongly"; fi; }
$ expect() { { blixard cp --from $dir $1:/own/big -; blixard cp --from $dir $1:/data/big -; } >$SCRATCH/${sums[$1]%% *}; [ "$(md5sum <$SCRATCH/${sums[$1]%% *})" = "${sums[$1]}" ]; }
$ add; expect $(ls $dir/manifests | tail -1); whole=0; blixard set web node= 2>/dev/null
$ for kind in 0 1 2 3 4 5 $((RANDOM % 6)) $((RANDOM % 6)); do turn; expect $(ls $dir/manifests | tail -1); ln -sf ${sums[$version]%% *} $SCRATCH/expected; read_version $version & reader=$!; sleep $((RANDOM % 3)).$((RANDOM % 10)); fault $kind; check $reader; settle; done; [ $whole -gt 0 ]
$ blixard plan delete often 2>/dev/null; clean_up
