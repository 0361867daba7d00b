$ grep -E '^(digest|command|ports|volumes) ' images/one/status
digest sha256:...
command env ... sleep 1d
ports 80/tcp
volumes /data

# The entry point and exec get the variables and the secrets. Other users see neither.
$ echo 'B=two words' >$SCRATCH/env; seq 20000 >$SCRATCH/large; script='echo got $VIA $A $B ${#WORD} $(id -un) $PWD $(ulimit -n); mkfifo /tmp/say; httpd -p $(hostname -i):80 -h /; while :; do cat /tmp/say; done'
$ up one web env=A=1 --env-file $SCRATCH/env secret=WORD:word secret=FILE:word:file --file $SCRATCH/large:/etc/large:640:7:8:rw user=app workdir=/new argv=$'sh\n-c\n'"$script" check=image check-every=1s
blixard: warning: the image's VOLUME /data has no mount...
$ logged web '^got'; blixard logs web --tail 1 | tr -d '\r'; blixard exec -nu app web -- sh -c 'echo $A $WORD $(cat $FILE) $USER $HOME $PWD'
got image 1 two words 11 app /new 1048576
1 sesame-4711 sesame-4711 app /home/app /new
$ blixard set web env=A=private; as ann cat vms/web/{spec,status,json} vms/json | grep -E 'A=private|"private"|two words'
blixard: warning: env= of web drops B; env+= adds to the list
blixard: warning: web needs a restart for env=(hidden)
[exit 1]
$ guest web sync; grep -rlaD skip sesame-4711 $SCRATCH/alpha/data /proc/$(value vms/web pid)/cmdline
[exit 1]
$ eventually guest web "wget -O- $(value vms/web ip)/version"; guest web 'unshare -U true; : </dev/fuse </dev/net/tun; stat -fc %t /sys/fs/cgroup'
63677270

# Any user can log through process 1, and the limits are those that images expect.
$ blixard exec -nu app web -- sh -c 'echo through init >>/proc/1/fd/1'; logged web '^through init'; guest web 'cd /proc/sys; echo $(cat net/ipv4/ping_group_range vm/max_map_count)'
0 2147483647 1048576

# A large file has its owner, and can be changed.
$ guest web 'cat /etc/large' | cmp - $SCRATCH/large; guest web 'stat -c "%a %u %g" /etc/large && chown app /etc/large && echo x >/etc/large'
640 7 8

# Ctrl-S does not hold its output up, and a terminal gets no escapes.
$ printf '\023' >vms/web/console; guest web '{ seq 15000; printf "\033[2Jthe end\n"; } >/tmp/say'; logged web 'the end'
$ blixard logs web -n 1 | grep -c $'\e'; script -qec 'blixard logs web' /dev/null </dev/null | grep -c $'\e'
1
0
[exit 1]

# after= waits for the image's health check. In other images, the variables are for exec.
$ launch plain env=A=1 secret=WORD:word secret=FILE:word:file after=web --no-wait; eventually grep "waiting for vm 'web'" vms/plain/status
$ blixard set web after=plain
blixard: ...'web' would wait for itself
[exit 1]
$ guest web 'touch /tmp/app-1'; guest plain 'echo $A $WORD $(cat $FILE)'; blixard run 'echo $A $WORD $(cat $FILE)' vm=plain env=WORD=own -f
1 sesame-4711 sesame-4711
1 own sesame-4711
$ blixard set plain owner=ann; guest plain 'echo $A $WORD'
blixard: warning: plain needs a restart for secret=
blixard: warning: with its new owner, plain loses the secret word...
blixard: warning: after=web names no VM that its owner may use...
1
$ blixard set plain protect=yes 2>/dev/null; blixard delete --force plain web; value vms/plain state; ls vms/web/status
blixard: ...protected...
running
ls: ...No such file or directory
[exit 1 2]
$ blixard set plain protect=no 2>/dev/null; blixard delete --force plain

# A failure has its exit status and its last lines.
$ image bare : '"Entrypoint": [""], "Cmd": ["sh", "-c", "echo no password; exit 42"]'; up bare bad
blixard: warning: every operator can boot 'bare' and read its files...
blixard: VM bad failed: the entry point exited with 42; ...
  no password
[exit 1]
$ blixard list | grep -o restarting; grep -o restarting vms/list; value vms/bad error; grep -c panic vms/bad/log
restarting
restarting
the entry point exited with 42
0
[exit 1]
$ blixard delete --force bad

# s6-overlay is PID 1, and exec sees its processes.
$ image s6 'mkdir etc/s6-overlay' '"StopSignal": "SIGRTMIN+3"'
blixard: warning: every operator can boot 's6' and read its files...
$ up s6 init cmd='trap "echo stopping $$; exit 3" 37; echo waiting; sleep 1d & wait'; logged init waiting; guest init 'cat /proc/1/comm'
sh
$ blixard stop init; grep -ao 'stopping 1' vms/init/log
init stopped
stopping 1

# Jobs get their account's home, and the image's files in /work.
$ image job 'mkdir work; echo kept >work/file' '"User": "app", "Cmd": ["cat", "file"]'; run() { blixard run "$@" image=job memory=160M -f; }
blixard: warning: every operator can boot 'job' and read its files...
$ run 'echo $HOME $USER $(cat file); touch new'; run entrypoint=$'sh\n-c' argv='echo $(id -u) $PWD' user=7 workdir=/etc
/home/app app kept
7 /etc
$ run isolation=process; run argv=ls isolation=process; run 'echo new >new; cat file new' isolation=process
kept
file
kept
new
$ blixard logs 6 --tail 1; blixard logs -f 6 --tail 1; blixard cat jobs/6/get | tar -t | grep -o new
new
new
new
$ blixard run image=nosuch -f
blixard: ...image=nosuch: it was not found...
[exit 125]
$ clean_up
