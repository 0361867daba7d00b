# A command and its output. The job IDs assume a cluster that has not run a job yet.
$ echo 'cmd="echo hello"' > jobs/new
$ cat jobs/1/wait jobs/1/out
succeeded
hello
# Standard input: `go` marks it as complete.
$ id=$(blixard new jobs cmd='sort | uniq -c' isolation=process timeout=1m retries=3)
$ words=$(mktemp) && printf 'pear\napple\npear\n' > $words
$ cat $words > jobs/$id/in; echo go > jobs/$id/ctl; rm $words
$ cat jobs/$id/wait
succeeded
$ cat jobs/$id/out
      1 apple
      2 pear
$ cat jobs/$id/result
state succeeded
attempt 1
node ...
owner root
exit code 0
cpu ...
memory-peak ...
started ...
ended ...
took ...
out 27
err 0
# Without the CLI: the job ID is read back from the same open file.
$ exec 3<>jobs/new; echo "cmd='cat; echo no >&2; exit 4'" >&3; read id <&3; exec 3>&-
$ echo one > jobs/$id/in; echo go > jobs/$id/ctl
$ cat jobs/$id/wait jobs/$id/out jobs/$id/err
failed
one
no
$ grep -E '^(exit|error) ' jobs/$id/status
exit code 4
error it exited with code 4
# Invalid requests fail at the write.
$ echo 'cmd=true timeout=soon' > jobs/new 2>/dev/null || tail -n 1 err
...timeout...soon...
$ echo more > jobs/$id/in 2>/dev/null || tail -n 1 err
...job 3 cannot accept input: it has finished...
# Cancellation and timeouts.
$ id=$(blixard new jobs cmd='trap "echo bye; exit 0" TERM; echo on; while :; do sleep 0.1; done')
$ grep -m 1 on jobs/$id/out
on
$ echo cancel > jobs/$id/ctl; cat jobs/$id/wait jobs/$id/out
cancelled
on
bye
$ echo 'cmd="sleep 1000" timeout=200ms' > jobs/new; cat jobs/5/wait
timed-out
$ grep ^error jobs/5/status
error it exceeded its timeout
# Retries: each attempt gets its number in the environment.
$ echo 'cmd="echo try $BLIXARD_ATTEMPT of $BLIXARD_JOB; exit 1" retries=2 backoff=10ms' > jobs/new; cat jobs/6/wait jobs/6/out
dead
try 3 of 6
$ grep -E '^(attempt|failures|error) ' jobs/6/status
attempt 3
failures 3
error it exited with code 1
$ echo retry > jobs/6/ctl; grep -m 1 -o 'starting generation 4' jobs/6/events
starting generation 4
# Dependencies.
$ first=$(blixard run 'echo first; exit 1'); then=$(blixard run 'echo then' after=$first); anyhow=$(blixard run 'echo anyhow' after=$first when=any-end)
$ cat jobs/$then/wait jobs/$anyhow/wait jobs/$anyhow/out
cancelled
succeeded
anyhow
$ grep ^error jobs/$then/status
error its dependency, job 7, did not succeed; use when=any-end to run regardless
# Delayed start and limited retention.
$ id=$(blixard run 'echo later' at=1h); cat jobs/$id/state jobs/$id/why
pending
waiting until ...
$ echo cancel > jobs/$id/ctl; cat jobs/$id/wait
cancelled
$ id=$(blixard run 'echo soon' at=300ms); cat jobs/$id/wait jobs/$id/out
succeeded
soon
$ id=$(blixard new jobs cmd=cat keep=10ms); exec 3<jobs/$id/events; echo go > jobs/$id/ctl; dd status=none <&3 | grep -o removed; exec 3<&-
removed
$ test -e jobs/$id || echo gone
gone
# Idempotency keys.
$ blixard run true id=tonight; blixard run true id=tonight
13
13
# Routing.
$ echo 'labels=big -> reject="not here" ' > jobs/routes; echo 'cpus>=2 -> max-timeout=1m' >> jobs/routes; cat jobs/routes
labels=big -> reject="not here" 
cpus>=2 -> max-timeout=1m
$ exec 3<>jobs/ctl; echo explain cpus=2 >&3; cat <&3; exec 3>&-
asked user=root cpus=2
rule 2
...
$ echo 'cmd=true labels=big' > jobs/new 2>/dev/null || tail -n 1 err
...not here
$ cat jobs/$(blixard run true cpus=2)/status | grep ^route
route line 2: cpus>=2 -> max-timeout=1m
$ echo > jobs/routes
# Listing and deleting jobs.
$ wc -l < jobs/list
14
$ rmdir jobs/1; test -e jobs/1 || echo gone
gone
