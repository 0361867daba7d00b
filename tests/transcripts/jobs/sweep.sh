# A parameter sweep, with more files than the log takes. The job IDs assume a cluster that has not run a job yet.
$ work=$(mktemp -d); head -c 1500000 /dev/urandom > $work/data
$ echo 'echo $1 $(wc -c < data) | tee result; rm data; echo note $1 >&2' > $work/fit
$ echo 'for n in $(seq 30); do echo $n | dd of=holes bs=64k seek=$n status=none; done' >> $work/fit
$ blixard run 'sh fit $BLIXARD_INDEX' count=3 running-max=2 --files $work
1
$ cat jobs/1/out jobs/1/err; blixard wait 1 2
0 1500000
1 1500000
2 1500000
note 0
note 1
note 2
1 succeeded
2 succeeded
$ blixard logs 1 2>/dev/null | cmp - jobs/1/out; grep ^running-max jobs/1/status
running-max 2
$ tar x -C $work < jobs/1/get; cat $work/2/result; tar xO holes < jobs/4/get | cmp - $work/2/holes
2 1500000
$ echo shared | blixard run cat count=2 --stdin --follow
shared
shared
# Every attempt is followed and marked, however short it is.
$ flaky='echo try $BLIXARD_ATTEMPT; printf oops >&2; [ $BLIXARD_ATTEMPT = 3 ]'
$ blixard run "$flaky" retries=2 backoff=0s --follow 2>$work/log; cat $work/log; echo
try 1
try 2
try 3
oops
blixard: job 8: attempt 2
oops
blixard: job 8: attempt 3
oops
$ cat jobs/8/out jobs/8/attempts/*/out
try 3
try 1
try 2
try 3
# `out` does not pass a failed attempt off as the result.
$ id=$(blixard run "$flaky" retries=2 backoff=10m); cat jobs/$id/out 2>/dev/null || tail -n 1 err
try 1
...attempt 1 of job 9, and a retry follows...
$ blixard cancel $id; cat jobs/$(blixard run "$flaky" retries=2 backoff=0s count=2)/out
try 3
try 3
$ id=$(blixard run false retries=12 backoff=0s); cat jobs/$id/wait; ls -v jobs/$id/attempts | xargs
dead
3 4 5 6 7 8 9 10 11 12 13
# A retry with the jobs that the failure cancelled.
$ first=$(blixard run '[ $BLIXARD_ATTEMPT = 2 ]'); second=$(blixard run true after=$first)
$ blixard wait $first $second || echo $?
14 failed
15 cancelled
1
$ blixard job retry $first dependents=yes; blixard wait $first $second
14 succeeded
15 succeeded
$ blixard wait 1 999 2>&1 || echo $?
blixard: job 999 was not found...
125
$ id=$(blixard run true every=1h); grep ^every jobs/$id/status; blixard cancel $id; rm -r $work
every 1h

# A job whose dependency has failed already takes no input. A retry would wait for that for ever.
$ tree=$PWD; cd /; first=$(blixard run false); fails blixard wait $first > /dev/null
$ echo text | blixard run cat --stdin count=2 after=$first 2>&1 > /dev/null
blixard: warning: job ... was cancelled before it had all its input...
$ fails blixard job retry $first dependents=yes 2>&1; fails blixard job retry $((first + 1)) 2>&1
...it was cancelled before its input had arrived...
...its input came too late...

# A program that reads no further than the size must not take the first members for the whole array.
$ cd $tree; copy=$(mktemp); id=$(blixard run 'seq 5000 | tee result' count=3); blixard wait $id > /dev/null
# Like Node's readFile, this asks for the size in another thread than the one that has opened the file.
$ read_all='import os, sys, multiprocessing.pool as p; f = os.open(sys.argv[1], 0)'
$ read_all+='; print(len(os.read(f, p.ThreadPool(1).apply(os.fstat, [f]).st_size)))'
$ python3 -c "$read_all" jobs/$id/out; rmdir jobs/$((id + 3)); fails python3 -c "$read_all" jobs/$id/out 2> /dev/null
71679
$ for file in get out; do fails tar cf $copy jobs/$id/$file 2> /dev/null; fails rsync jobs/$id/$file $copy 2> /dev/null; done
$ add='import sys, tarfile; tarfile.open(sys.argv[1], "w").add(sys.argv[2])'
$ for file in get out; do fails python3 -c "$add" $copy jobs/$id/$file 2> /dev/null; done; rm $copy
