# git, make, gcc, a watcher and SQLite in a shared directory. The programs are this host's, from a second share.
# The client is not root and talks to alpha. The VMs run on beta, and the directory is part of a linked worktree.
$ as ann list >/dev/null; home=$SCRATCH/home; app=$home/linked/src; mkdir $home; cp $(which blixard) $SCRATCH/ann.pem $home; chown -R 1234 $home; chmod a+x $SCRATCH
$ user=(setpriv --reuid 1234 --regid 1234 --clear-groups env HOME=$home); here() { "${user[@]}" sh -ec "cd $app; $1"; }
$ client=("${user[@]}" env -C $app $home/blixard --at 10.98.0.1 --identity $home/ann.pem cpu -n --repo); cpu() { "${client[@]}" $1 -- sh -ec "$2"; }
$ printf 'hello: hello.o\n\tgcc -o $@ $<\n%%.o: %%.c\n\tgcc -c $<\n' >$home/Makefile; printf '#include <stdio.h>\nint main(void) { puts("first"); }\n' >$home/hello.c
$ begin() { "${user[@]}" sh -ec 'cd; rm -rf main linked; git init -q -b main main; cd main; git config user.name a; git config user.email a@example.org; mkdir src; cp ../Makefile ../hello.c src; git add .; git commit -qm zero; git worktree add -q ../linked'; }

# The first terminal builds at each save, until the second has done all its work.
$ watch() { "${client[@]}" $1 -- sh -c 'inotifywait -m -e close_write --include "hello\.c$" . | while read -r _; do make -s; ./hello; done' >$SCRATCH/watcher 2>&1 & watcher=$!; eventually grep established $SCRATCH/watcher; }
$ build() { cpu $1 'make -s; ./hello; make -q'; here 'sed -i s/first/second/ hello.c'; eventually grep second $SCRATCH/watcher; cpu $1 'make -q; ./hello'; }
$ commit() { cpu $1 'git add .; git commit -qm one; git gc -q; git clone -q .. copy; chmod -R a-w copy; rm -rf copy; git status -s'; here 'git fsck; git status -s'; }
$ insert() { cpu $1 'seq 25 | sed "s/.*/insert into t values(&);/" | sqlite3 -cmd ".timeout 90000" db'; }
$ store() { for mode in delete wal; do here "sqlite3 db 'pragma journal_mode=$mode; create table if not exists t(n)'"; insert $1 & insert $1; wait $!; done; here 'sqlite3 db "pragma integrity_check; select count(*) from t"'; }

# A terminal closes while git waits for its editor.
$ close() { here 'echo >>hello.c'; "${client[@]}" -t $1 -e 'EDITOR=touch src/editing; sleep 1d; :' -- git commit -a >/dev/null & eventually test -e $app/editing; kill -HUP $watcher $!; wait; here 'git commit -qam two; git log --format=%s'; }
$ work() { { begin; watch $1; build $1; commit $1; store $1; close $1; } 2>&1 | xargs -d '\n'; }

$ $REPOSITORY/tests/fixtures/make-container 'ln -s usr/lib usr/lib64 .' '"Cmd": ["sleep", "1d"]' | blixard image import box - >/dev/null
blixard: warning: every operator can boot...
$ blixard launch box dev memory=384M pid1=yes node=beta users=ann >/dev/null; blixard share /usr dev:/usr --read-only >/dev/null 2>&1 & eventually guest dev 'test -e /usr/bin/gcc'
$ work dev; kill $!; wait $!
first second delete wal ok 100 two one zero

# The VM of a client that was killed expires.
$ env -C $app blixard cpu -n --root . --image box name=orphan memory=128M -- sh -c 'touch started; sleep 1d' & eventually test -e $app/started
$ { kill -KILL $!; wait $! || true; } 2>/dev/null

$ blixard image import debian $BLIXARD_CLOUD_IMAGE >/dev/null; blixard launch debian web memory=512M tree=children node=beta users=ann >/dev/null 2>&1
blixard: warning: every operator can boot...
$ guest web 'cd /n/blixard; echo snapshot name=here memory=yes >self/ctl; cat self/wait; grep -q "^parent " self/status || echo fork=self/here name=web-a >vms/new; cat vms/web-a/ready'
running
ready
$ guest web-a 'grep ^name /n/blixard/self/status'; blixard delete -f web-a
name web-a
$ blixard share /usr web:/host --read-only >/dev/null & eventually guest web 'test -e /host/bin/gcc'
$ guest web 'mount -t overlay -o lowerdir=/usr:/host overlay /usr'; work web; kill $!; wait $!
first second delete wal ok 100 two one zero
$ PATIENCE=180 eventually test ! -e vms/orphan; clean_up
