# Jobs over 9P, using only the CLI. The job IDs assume a cluster that has not run a job yet.
$ blixard run 'echo out; echo err >&2; exit 3' --follow 2>/dev/null; echo $?
out
3
[exit 3 0]
$ blixard run 'echo out; echo err >&2' --follow 2>&1 >/dev/null
err
$ printf 'pear\napple\n' | blixard run sort --stdin --follow; echo $?
apple
pear
0
$ blixard run 'kill -9 $$' -f 2>&1; echo $?
blixard: job 4: failed: it was killed by signal 9
137
[exit 137 0]
$ blixard run 'sleep 1000' timeout=200ms -f 2>&1; echo $?
blixard: job 5: timed-out: it exceeded its timeout
124
[exit 124 0]
$ blixard run 'echo $BLIXARD_ATTEMPT; exit 9' retries=1 backoff=4s -f 2>/dev/null; echo $?
1
2
9
[exit 9 0]
$ blixard run x argv=true -f; echo $?
125
[exit 125 0]
$ blixard run 'for n in 1 2 3; do echo $n; sleep 0.1; done'
7
$ blixard logs -f 7
1
2
3
$ blixard logs 7
1
2
3
$ blixard run 'echo on; exec sleep 1000'
8
$ blixard cat jobs/8/out | grep -m 1 on; blixard cancel 8; blixard cat jobs/8/wait
on
cancelled
$ blixard cancel 8; echo $?
0
$ id=$(blixard new jobs cmd='read a; echo got $a'); blixard write jobs/$id/in 'a line'; blixard write jobs/$id/ctl go; blixard cat jobs/$id/wait jobs/$id/out
succeeded
got a line
$ blixard jobs | grep -c succeeded
4
$ blixard rm jobs/1; blixard cat jobs/1/state 2>&1
blixard: jobs/1...
[exit 1]
$ blixard cancel 1 2>&1; echo $?
blixard: job 1 was not found...
1
[exit 1 0]
# On a terminal, the CLI shows a progress message while it waits.
$ script -qec "blixard run 'sleep 1; echo done' --follow" /dev/null | tr '\r' '\n' | grep -o 'job [0-9]*: no output yet\|done' | sed 's/[0-9][0-9]*/N/' | uniq
job N: no output yet
done

# A job that has succeeded may still have lost its workers.
$ blixard run 'sleep 1000 & echo started' -f 2>&1
started
blixard: job ...: warning: ...killed...
$ blixard wait $(blixard run 'sleep 1000 &') 2>&1
... succeeded
blixard: warning: job ...killed...
