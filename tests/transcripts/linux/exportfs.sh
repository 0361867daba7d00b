# The files of the real guest 1 of the node on $port. This follows helper.sh, which installs mount.blixard.
$ export BLIXARD="tcp!10.0.2.2!$port"; guest() { /usr/bin/blixard exec -n 1 sh -c "$*"; }
$ guest 'mkdir -p /srv/many; cd /srv; echo hello > a; ln -s /ann.pem link; cd many; touch $(seq 1000)'
$ /usr/bin/blixard exportfs 1:/srv --listen 'unix!/export' > /ready & server=$!
$ head -n 1 /ready
ready unix!/export
$ mkdir /guest && /usr/bin/mount -t blixard 'unix!/export' /guest && cd /guest && cat a && echo many/* | wc -w
hello
1000
$ grep ' /guest ' /proc/mounts
...nosuid,nodev,...nosymfollow...
$ readlink link; cat link
/ann.pem
cat: ...Too many levels of symbolic links
[exit 1]
$ mkdir d && seq 100000 > d/n && mv d e && chmod 640 e/n && echo more >> a && ln a hard && rm link
$ seq 100000 | cmp - e/n && guest 'cd /srv; echo *; cat hard; stat -c %a e/n; seq 100000 | cmp - e/n'
a e hard many
hello
more
640
$ echo new > a; cat a; rmdir e
new
rmdir: ...Directory not empty
[exit 1]
$ cd /; /usr/bin/umount /guest; kill $server; wait $server
