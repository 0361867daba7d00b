# The tasks of docs/vms/guest-access.md and guest-tree.md.
$ home=$SCRATCH/home; mkdir -p $home/site; launch web
$ guest web 'mkdir -p /srv /var/log /var/www; echo logged >/var/log/syslog'
$ guest web 'printf "#!/bin/sh\necho dump of \$1\n" >/bin/pg_dump; chmod +x /bin/pg_dump'
$ follow vms/guest-access.md#run-a-command-or-a-shell; cat $home/app.sql
dump of app
$ echo setting >$home/app.conf; echo page >$home/site/index.html; echo bytes >$home/data
$ follow vms/guest-access.md#copy-files; cat $home/syslog; guest web 'cat /srv/app.conf /var/www/*; zcat data.gz'
logged
setting
page
bytes
$ follow vms/guest-access.md#run-a-command-through-the-tree; cat $SCRATCH/output
HELLO
0

# These commands run until they are interrupted.
$ background='s/^blixard [^#]*/& \& echo $! >pid /'; interrupt() { kill $(<$home/pid); }
$ here=$background follow vms/guest-access.md#read-the-consoles-log; guest web 'echo noted >/dev/console'
$ eventually grep '^20.*noted' $SCRATCH/output; interrupt
$ here="$background; s/^blixard/echo expr 6000 + 1234 | &/" follow vms/guest-access.md#attach-to-the-console
$ eventually grep 7234 $SCRATCH/output; interrupt
$ guest web 'httpd -h /var/www; setsid nc -ll -p 22 -e echo greeting >/dev/null 2>&1 &'
$ here="/forward/$background" follow vms/guest-access.md#forward-a-port; grep greeting $SCRATCH/output
greeting
$ page() { curl -fsS --noproxy '*' 127.0.0.1:8080; }; eventually page; page; interrupt
page

# mount(8) finds its helper only where the package installs it, so this stops at the socket.
$ here="/^mount/d; s|/run|$home|; s/&$/& echo \$! >pid/" follow vms/guest-access.md#mount-a-guests-directory
$ eventually grep ^ready $SCRATCH/output; stat -c %a $home/web.sock; interrupt; blixard delete --force web
600

# Here /n/blixard is the guest's, and the dots keep `follow` from replacing it.
$ here='s/launch debian agent/launch tiny agent memory=128M/; s|/n/blixard|/n/./blixard|'
$ follow vms/guest-tree.md#give-a-guest-the-tree; grep ^name $SCRATCH/output
name agent
$ guest agent 'echo name=agent-child image=tiny expires=1h >/n/blixard/vms/new'
$ here=s/CHILD/agent-child/ follow vms/guest-tree.md#keep-a-child-when-its-parent-is-deleted
$ blixard delete --force agent; value vms/agent-child state; blixard set agent-child protect=no
blixard: agent is deleted; protected children stay: agent-child
defined
$ clean_up
