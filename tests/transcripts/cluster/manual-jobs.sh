# The tasks of docs/jobs/jobs.md and docs/jobs/job-isolation.md.
$ home=$SCRATCH/home; mkdir $home; output() { cat $SCRATCH/output; }
# finished [LINE]: waits for the job whose number is on that line of the output, and prints what the job has printed.
$ finished() { job=$(sed -n "${1-1}p" $SCRATCH/output) && blixard wait $job >/dev/null && blixard logs $job; }
$ printf 'test:\n\t@echo passed | tee report\n' >$home/Makefile; echo one two three >$home/FILE

$ follow jobs/jobs.md#run-a-job; output
passed
$ here='s/sleep 60/sleep 1/' follow jobs/jobs.md#watch-or-cancel-a-job; grep -x '2 succeeded' $SCRATCH/output
2 succeeded
$ follow jobs/jobs.md#give-a-job-input; finished 1; finished 2
3
passed
$ here="s/\b7\b/$job/" follow jobs/jobs.md#get-a-jobs-output-and-files; output; cat $home/report
passed
passed
$ follow jobs/jobs.md#retry-a-failed-job 1; output
try 1
blixard: job 5: attempt 2
try 2
$ here='s/\b7\b/5/g' follow jobs/jobs.md#retry-a-failed-job 2; output; cat jobs/5/attempts/1/out
5 succeeded
try 2
try 1

# The first of three dependencies fails once.
$ first=$(blixard run '[ $BLIXARD_ATTEMPT = 2 ]'); here="s/7,8,9/$first,1,2/; s/retry 7/retry $first/"
$ follow jobs/jobs.md#run-a-job-later-or-after-other-jobs 1; { read later; read last; } <$SCRATCH/output
$ cat jobs/$later/state jobs/$last/wait
pending
cancelled
$ follow jobs/jobs.md#run-a-job-later-or-after-other-jobs 2; cat jobs/$last/wait jobs/$last/out; here=
succeeded
all
$ follow jobs/jobs.md#run-a-job-on-a-schedule; nightly=$(output); grep -E '^(every|next-run) ' jobs/$nightly/status
every ...30 2 * * * Europe/Berlin...
next-run ...:30:00...
$ follow jobs/jobs.md#run-a-job-on-a-schedule; [ $(output) = $nightly ]
$ blixard cancel $nightly $later
$ follow jobs/jobs.md#run-an-array-of-jobs 1; output | xargs
0 1 4 9
$ echo 'import sys; print("fit", sys.argv[1]); open("model", "w")' >$home/fit.py
$ here='s/count=200/count=3/' follow jobs/jobs.md#run-an-array-of-jobs 2; (cd $home; cat out/*/blixard.out | xargs; echo out/*/model)
fit 0 fit 1 fit 2
out/0/model out/1/model out/2/model
$ follow jobs/jobs.md#choose-a-jobs-node; finished >/dev/null; value jobs/$job node
beta

$ blixard run true queue=ci --follow; follow jobs/jobs.md#limit-and-order-jobs-with-queues
$ grep -E '^(running-max|per-user-max|weight) ' jobs/queues/ci/status | sort; value nodes/beta cpu-ratio
per-user-max 2
running-max 8
weight 3
400%
$ follow jobs/jobs.md#set-defaults-and-limits-with-routes; fails blixard run true memory=8G
...more than a node has
$ echo explain labels=ci >jobs/ctl; grep ^rule jobs/ctl
rule 1

$ launch web; follow jobs/job-isolation.md#choose-an-isolation-level
$ for line in 1 2 3 4; do finished $line; done
uid=...
uid=0...
uid=0...
uid=0...
$ finished 1 | fails grep uid=0
$ follow jobs/job-isolation.md#give-a-job-a-network; finished
passed
$ follow jobs/job-isolation.md#run-a-job-in-its-own-vm; [ "$(finished)" = "$(guest web 'uname -r')" ]
$ follow jobs/job-isolation.md#run-a-job-in-an-existing-vm; finished
uid=0...
$ here='s/NAME/process/' follow jobs/job-isolation.md#find-out-why-a-node-cannot-start-jobs; output
name     enabled  running  nodes
process  yes ... alpha,beta
...
isolation process
...
$ clean_up
