# The VM runs on beta, and the client talks to alpha.
$ launch dev disk=8M node=beta; ctl dev 'set node='; app="$SCRATCH/my app"; mkdir -p "$app/target"; echo mine >"$app/target/file"
$ here() { env -C "$app" "$@"; }; cpu() { here blixard cpu "${@:2}" -- sh -ec "$1"; }; echo one >"$app/file"; echo key >"$app/.env"
$ echo typed | cpu 'basename "$PWD"; cat file; cat >made; ln -s made link; exit 3' dev; cat "$app/link"
my app
one
typed
[exit 3 0]
$ cpu 'stat -c %u made; echo more >>made' dev -u 1000 </dev/null; stat -c '%u %s' "$app/made"
1000
0 11
$ cpu 'ls -A | xargs; echo x >.env || echo built >target/file' dev -n --hide .env --local target; cat "$app/target/file"
file link made target
...Permission denied
mine
$ cpu 'cat target/file; mount -o remount,rw "$PWD"; rm file' dev -n --read-only --local target/
built
...Read-only file system
[exit 1]
$ as ann list >/dev/null; cp "$SCRATCH/ann.pem" "$app"; ann=(--at 10.98.0.1 --identity ann.pem); cpu true dev -n "${ann[@]}"
blixard: ...no permission...
[exit 125]
$ ctl dev 'set users=ann'; cpu 'ls | xargs' dev -n "${ann[@]}"; HOME=$app/target cpu true dev; here blixard cpu dev ls
file link made target
blixard: cannot share ...--allow-home
blixard: ...put -- before the command...
[exit 125 125]

# A running command sees a saved file, and nobody else sees the mount.
$ has_no_share() { guest $1 '! grep -qs "fuse.blixard-share" /proc/[0-9]*/mounts'; }
$ cpu 'cat file; touch waiting; until grep two file; do sleep 0.2; done' dev -n >$SCRATCH/seen & eventually test -e "$app/waiting"
$ guest dev "test ! -e '$app/file'"; sed -i s/one/two/ "$app/file"; wait $!; xargs <$SCRATCH/seen; has_no_share dev
one two

# Two commands use the directory at once.
$ cpu 'touch first; until grep -s terminal second; do sleep 0.2; done' dev -n >$SCRATCH/seen & eventually test -e "$app/first"
$ cpu 'echo other terminal >second' dev -n; wait $!; cat $SCRATCH/seen; guest dev "test ! -e '$SCRATCH'"
other terminal

# busybox's cat keeps the session's pipe locked while it waits for the file.
$ seq 500000 >"$app/long"; cpu 'echo first; cat long' dev -n | tail -n +2 | cmp - "$app/long"

# A full disk reaches the guest.
$ mkdir "$app/small"; mount -t tmpfs -o size=64k small "$app/small"; cpu 'dd if=/dev/zero of=small/a bs=4k count=20 2>&1 | grep -o "No space"; echo x >small/b' dev -n; umount "$app/small"
No space
...No space left on device
blixard: warning: ...my app/small/a is incomplete...No space left on device...
[exit 1 0]

# A program may miss that. Its incomplete file replaces no other, and the command fails.
$ mount -t tmpfs -o size=64k small "$app/small"; echo whole >"$app/small/data"; cpu '(seq 1000; seq 30000) >small/new 2>&- || :; mv small/new small/data || :' dev -n; cat "$app/small/data"; umount "$app/small"
mv: ...No space left on device
blixard: ...my app/small/new is incomplete...
whole
[exit 125 0]

# However a share ends, a process that uses it gets an error, and no mount stays.
$ share() { blixard share "$app" dev:/site >$SCRATCH/share 2>&1 & eventually guest dev 'cat /site/file'; guest dev 'rm -f /failed; cd /site; setsid sh -c "while cat file; do sleep 0.2; done; touch /failed" >/dev/null 2>&1 &'; }
$ ended() { eventually guest $1 'test -e /failed'; eventually has_no_share $1; }
$ share; blixard share "$app" dev:/site; kill $!; wait $!; ended dev; cat $SCRATCH/share
blixard: the guest cannot mount the directory: another share is mounted there
ready dev:/site
[exit 1 0]
$ share; { kill -KILL $!; wait $! || true; } 2>/dev/null; ended dev
$ share; ctl dev pause; echo three >"$app/file"; ctl dev resume; eventually guest dev 'grep three /site/file'
$ ctl dev 'snapshot name=warm memory=yes'; blixard fork dev/warm name=copy >/dev/null; ended copy

# Two guests use the directory at once.
$ cpu 'echo other guest >note' copy -n; eventually guest dev 'grep guest /site/note'; blixard delete -f copy; guest dev 'cat /site/file'
three

# A share also ends with its daemon, a suspend or a migration.
$ lab kill beta; lab start beta; ended dev; fails wait $!
$ share; ctl dev suspend; fails wait $!; ctl dev resume; ended dev
$ share; ctl dev migrate; fails wait $!; ended dev; tail -1 $SCRATCH/share
blixard: ...the VM has stopped, rebooted or migrated...

# With --keep it returns to the same mount, and each line of a log arrives or fails meanwhile.
$ blixard share "$app" dev:/site --keep >$SCRATCH/share 2>&1 & eventually guest dev 'cat /site/file'
$ guest dev 'setsid sh -c "n=0; while sleep 0.1; do echo \$((n += 1)) >>/site/log && echo \$n >>/written; done" >/dev/null 2>&1 &'
$ is_back() { eventually awk "/^ready/ { n++ } END { exit n != $1 }" $SCRATCH/share; guest dev "touch /site/back$1"; test -e "$app/back$1"; }
$ lab kill alpha; lab start alpha; is_back 2; ctl dev migrate; is_back 3; kill $!; wait $!; ! grep 'new mount' $SCRATCH/share
$ guest dev 'ls /site; cat /written' >$SCRATCH/written; test -s $SCRATCH/written; ! grep -vxFf "$app/log" $SCRATCH/written

# A temporary VM, also of an image whose own command would exit.
$ $REPOSITORY/tests/fixtures/make-container '' '"Cmd": ["ls"]' | blixard image import box - >/dev/null
blixard: warning: every operator can boot 'box' and read its files...
$ cpu 'cat file; id -un; ps -o pid,comm | grep -c " 1 sleep"' -n --image box memory=128M pid1=yes -u app; cpu 'cat file' -n --fork dev/warm; blixard list | wc -l
three
app
1
three
2

# The agent itself enters a container's working directory.
$ blixard launch box site memory=128M 'cmd=sleep 1d' workdir=/site/target >/dev/null; blixard share "$app" site:/site --keep >$SCRATCH/site 2>&1 & eventually grep ready $SCRATCH/site
$ guest site 'cat file'; blixard delete -f site; wait $!; tail -n 1 $SCRATCH/site
mine
blixard: VM ... was deleted...
[exit 1 0]
$ clean_up
