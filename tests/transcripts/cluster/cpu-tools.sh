# git, make, gcc and SQLite in a shared directory. The programs are this host's, from a second share.
$ mkdir $SCRATCH/app; cpu() { env -C $SCRATCH/app blixard cpu -n $1 -- sh -ec "$2"; }
$ printf 'hello: hello.o\n\tgcc -o $@ $<\n%%.o: %%.c\n\tgcc -c $<\n' >$SCRATCH/Makefile
$ edit() { printf '#include <stdio.h>\nint main(void) { puts("%s"); }\n' $1 >$SCRATCH/app/hello.c; }
$ begin() { rm -rf $SCRATCH/app; git init -q -b main $SCRATCH/app; cp $SCRATCH/Makefile $SCRATCH/app; edit first; }
$ build() { cpu $1 'make -s; ./hello; make -q'; edit second; cpu $1 'make -s; ./hello'; }
$ commit() { cpu $1 'git add .; git -c user.name=a -c user.email=a@example.org commit -qm one; git gc -q; git clone -q . .git/copy; git status -s'; git -C $SCRATCH/app fsck; git -C $SCRATCH/app status -s; }
$ store() { cpu $1 'for mode in delete wal; do sqlite3 db "pragma journal_mode=$mode; create table if not exists t(n)" >/dev/null; for writer in 1 2; do seq 25 | sed "s/.*/insert into t values(&);/" | sqlite3 -cmd ".timeout 90000" db & done; wait; done'; sqlite3 $SCRATCH/app/db 'pragma integrity_check; select count(*) from t'; }
$ work() { { begin; build $1; commit $1; store $1; } 2>&1 | xargs; }

$ $REPOSITORY/tests/fixtures/make-container 'ln -s usr/lib usr/lib64 .' '"Cmd": ["sleep", "1d"]' | blixard image import box - >/dev/null
$ blixard launch box dev memory=384M >/dev/null; blixard share /usr dev:/usr --read-only >/dev/null & eventually guest dev 'test -e /usr/bin/gcc'
$ work dev; kill $!; wait $!
first second ok 100

# The VM of a client that was killed expires.
$ env -C $SCRATCH/app blixard cpu -n --image box name=orphan memory=128M -- sh -c 'touch started; sleep 1d' & eventually test -e $SCRATCH/app/started
$ { kill -KILL $!; wait $! || true; } 2>/dev/null

$ blixard image import debian $BLIXARD_CLOUD_IMAGE >/dev/null; blixard launch debian web memory=512M tree=children >/dev/null 2>&1
$ guest web 'cd /n/blixard; echo snapshot name=here memory=yes >self/ctl; cat self/wait; grep -q "^parent " self/status || echo fork=self/here name=web-a >vms/new; cat vms/web-a/ready'
running
ready
$ guest web-a 'grep ^name /n/blixard/self/status'; blixard delete -f web-a
name web-a
$ blixard share /usr web:/host --read-only >/dev/null & eventually guest web 'test -e /host/bin/gcc'
$ guest web 'mount -t overlay -o lowerdir=/usr:/host overlay /usr'; work web; kill $!; wait $!
first second ok 100
$ PATIENCE=180 eventually test ! -e vms/orphan; clean_up
