# The commands of README's example and of docs/getting-started.md. Busybox serves the page in the place of nginx.
# The secret is that of services.sh.
$ echo exported > secrets/ctl
$ tree=$PWD; here="s|/n/blixard|$tree|; s|~/|$SCRATCH/|; s/| less/>\/dev\/null/"
$ documented ../README.md 2 | sed "$here" | sh -e | grep -x 'name web'; blixard delete web --force >/dev/null
name web
$ documented ../README.md 2 | sed 's/.*# //' | sh -e | grep -x 'state running'; blixard delete web --force >/dev/null
state running
$ image nginx 'mkdir -p usr/share/nginx/html' '"Cmd": ["busybox", "httpd", "-f", "-h", "/usr/share/nginx/html"]'
$ sed -n 's/^    \$ //p' $REPOSITORY/docs/getting-started.md | sed "$here; /docker:/d; s/nginx site/& memory=160M disk=200M/" >$SCRATCH/script
$ sed -i "s|^blixard delete|blixard risks >$SCRATCH/risks; &|" $SCRATCH/script
$ sh -e $SCRATCH/script >$SCRATCH/output 2>$SCRATCH/errors </dev/null || cat $SCRATCH/errors

# The tutorial has left no risk before its last step, which deletes its VMs.
$ tail -n +2 $SCRATCH/risks

# The output has each line that the page shows, in that order.
$ awk -v RS= '/^    \$ /' $REPOSITORY/docs/getting-started.md | sed '/^    \$ /d; s/^    //' >$SCRATCH/shown; wc -l <$SCRATCH/shown
8
$ grep -xFf $SCRATCH/shown $SCRATCH/output | diff $SCRATCH/shown -; eventually has_no_leaks
