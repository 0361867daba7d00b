# BusyBox's cat uses sendfile(2), and neither it nor its shell calls stat(2). So the kernel's size of a file is stale.
$ stat -c %s jobs/routes err; fails sh -c 'echo nonsense > vms/new' 2> /dev/null; busybox cat err | grep -c nonsense
0
0
1
$ echo name=web image=tiny > vms/new; cat vms/list > /dev/null; echo name=two image=tiny > vms/new
$ busybox sh -c 'read heading; read first; busybox cat' < vms/list | grep -c two
1

# Another program truncates, measures or seeks in a file that is open.
$ { echo image=tiny memory=64M >&3; echo image=tiny > vms/new; busybox cat <&3; } 3<> vms/new
3
$ { echo image=tiny >&3; tail -c 1 vms/new > /dev/null; busybox cat <&3; } 3<> vms/new
5
$ { stat -c %s vms/web/wait; busybox cat <&3; } 3< vms/web/wait
0
defined
$ while [ ! -e $SCRATCH/stop ]; do stat -c %s vms/web/wait{,,,,,,,,,,,,,,,}; done | sort -u > $SCRATCH/sizes &
$ for n in {1..200}; do busybox cat vms/web/wait; done | uniq -c; touch $SCRATCH/stop; wait; cat $SCRATCH/sizes
    200 defined
0
$ seq 100 | xargs -P 4 -I {} tail -n 1 README | uniq -c | cut -c -7
    100
$ while [ -e $SCRATCH/stop ]; do echo nonsense > vms/new || true; done 2> /dev/null &
$ for n in {1..50}; do { echo image=tiny >&3; busybox cat <&3; } 3<> vms/new; done | wc -l; rm $SCRATCH/stop; wait
50
$ (ulimit -f 10000; echo image=tiny >> vms/new)

# The kernel's raised size is not the offset of an append.
$ qemu-img create -q -f qcow2 $SCRATCH/disk 1M; echo name=up sha256=$(sha256sum < $SCRATCH/disk | cut -c -64) > images/new
$ { cat $SCRATCH/disk >> images/up/data; } 3< images/up/data; cat images/up/wait
ready

# A file without a size has no end to seek to. GNU tail 9.11 would print nothing.
$ python3 -c 'open("sync", "rb", 0).seek(0, 2)' 2>&1 | tail -n 1
OSError: [Errno 29] Illegal seek

# Each open keeps its own contents.
$ { echo set note=later > vms/web/ctl; busybox cat vms/web/spec - <&3; } 3< vms/web/spec | grep -c note=later
1

# git maps the files that it compares. Python copies with sendfile(2).
$ cp README $SCRATCH/README; echo more >> $SCRATCH/README; git diff --no-index README $SCRATCH/README | grep '^[-+][^-+]'
+more
$ python3 -c 'import shutil, sys; shutil.copyfile(*sys.argv[1:])' vms/web/wait $SCRATCH/wait; cat $SCRATCH/wait
defined
