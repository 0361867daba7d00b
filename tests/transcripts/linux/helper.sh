# mount.blixard, run by util-linux's mount. The node alpha serves TLS on $port, and /ann.pem is an operator's identity.
$ mkdir -p /sbin && ln -s /usr/bin/blixard /sbin/mount.blixard && echo '10.0.2.2 alpha' > /etc/hosts
$ relays() { grep -las '^blixard.relay' /proc/[0-9]*/cmdline | wc -l; }
$ as() { uid=$1; shift; /usr/bin/setpriv --reuid=$uid --regid=$uid --clear-groups dash -c "$*"; }
# The TLS library prints a notice if it has to wait for the entropy of a guest that has just booted.
$ cd / && chmod 755 / && chmod 600 ann.pem && /usr/bin/mount --mkdir -t blixard "alpha!$port" /n/blixard -o identity=ann.pem
...
$ cd /n/blixard && head -n 2 me && relays
user ann
role operator
1
$ echo 'name=web image=tiny memory=64M' > vms/new && echo start > vms/web/ctl && cat vms/web/wait
running
$ grep '^owner' vms/web/status
owner ann
# Only root and the owner of the identity file may use the mount.
$ cd / && as 1000 cat /n/blixard/me
cat: /n/blixard/me: Operation not permitted
[exit 1]
$ /usr/bin/umount /n/blixard; for _ in $(seq 600); do [ $(relays) != 0 ] || break; sleep 0.1; done; relays
0
# From /etc/fstab, for another user, with a dead node first.
$ chown 1000 ann.pem && echo "alpha!1,alpha!$port /n/blixard blixard identity=/ann.pem,_netdev,nofail,x-a=b 0 0" > /etc/fstab
$ /usr/bin/mount -a && /usr/bin/mount -a && grep -c ' /n/blixard 9p ' /proc/mounts
1
$ as 1000 'cd /n/blixard && echo stop > vms/web/ctl && cat vms/web/wait'
stopped
$ echo start > /n/blixard/vms/web/ctl && cat /n/blixard/vms/web/wait
running
$ as 1001 cat /n/blixard/me
cat: /n/blixard/me: Operation not permitted
[exit 1]
$ as 1001 'echo stop > /n/blixard/vms/web/ctl' 2> /dev/null || echo refused
refused
$ echo stop > /n/blixard/vms/web/ctl && cat /n/blixard/vms/web/wait
stopped
$ /usr/bin/umount /n/blixard
# The mount and a working directory survive the death of the node; an open file does not. A proxy stands in for it.
$ mkfifo /ready; /usr/bin/blixard proxy "alpha!$port" --identity ann.pem --listen 'unix!/first' > /ready & first=$!
$ head -n 1 /ready
ready unix!/first
$ /usr/bin/mount -t blixard "unix!/first,tls!alpha!$port" /n/blixard -o identity=ann.pem,access=any
$ cd /n/blixard/vms/web; exec 3< status; kill -KILL $first; wait $first 2> /dev/null
[exit 137]
$ echo start > ctl && cat wait
running
$ head -c 1 <&3 > /dev/null 2>&1 || echo failed; exec 3<&-
failed
$ cd / && /usr/bin/mount -o remount,ro -t blixard alpha /n/blixard && touch /n/blixard/vms/new
touch: ...Read-only file system
[exit 1]
$ /usr/bin/umount /n/blixard
