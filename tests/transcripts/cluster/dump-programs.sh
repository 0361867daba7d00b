# Programs that map their files, on a volume that the host has filled.
$ work=$SCRATCH/work; mkdir -p $work/files; tree=$PWD; cd $work/files; PATH=$PATH:/sbin; git() { command git -c user.name=Ann -c user.email=ann@example.org -c init.defaultBranch=main "$@"; }
$ git init -q code; for n in $(seq 20); do seq $n >code/file$n; git -C code add .; git -C code commit -qm "change $n"; done; git -C code gc -q
$ sqlite3 rows.db 'create table t (n); insert into t select value from generate_series(1, 200000)'; mkdir journal small
$ printf '__REALTIME_TIMESTAMP=%s000000\n__MONOTONIC_TIMESTAMP=1\n_BOOT_ID=%032d\nMESSAGE=the disk is full\n\n' $EPOCHSECONDS 1 | /lib/systemd/systemd-journal-remote -o $PWD/journal/system.journal - 2>/dev/null
$ for n in $(seq 700); do head -c $((n * 20)) /dev/urandom >small/$n; done; cd $work; mke2fs -q -t ext4 -d files disk 64M >/dev/null
$ qemu-img convert -O qcow2 disk image; blixard volume create files size=64M; cat image >$tree/volumes/files/data; cat $tree/sync $tree/volumes/files/wait >/dev/null
$ blixard dump volume_files mount >log 2>&1 & eventually grep ^ready log; root=mount/snapshots/current
$ git -C $root/code log --oneline | wc -l; git -C $root/code fsck 2>&1; journalctl -q -o cat -D $root/journal
20
the disk is full
$ sqlite3 -readonly $root/rows.db 'pragma mmap_size=100000000' 'select sum(n) from t' | tail -n 1; touch $root/new
20000100000
touch: ...Read-only file system
[exit 1]

# Reading ahead gives every file its own bytes, also from the kernel's cache.
$ for _ in 1 2; do diff -r -x lost+found files $root; done; kill $!; wait $!; tail -n +2 log; cd $tree; clean_up
