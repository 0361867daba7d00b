# Continues redis-data.sh. The key is only in memory, so only the result of the update can tell.
$ blixard delete --force db 2>/dev/null; up redis1 db disk=200M; redis set first 1; update db redis2; redis dbsize; risks
OK
db updated
blixard: warning: VM db: its last update has left files behind...'blixard rollback db'...
0
data-left-behind
$ blixard rollback db >/dev/null 2>&1; redis get first; eventually has vms/db unmounted-data /data; risks
1
data-unmounted

# Further files are noticed, and so is their removal. A directory with a program moves only by its name.
$ guest db 'mkdir -p /var/lib/app/a/b; echo x >/var/lib/app/a/b/row'; eventually has vms/db unmounted-data /data,/var/lib/app
$ guest db 'rm -r /var/lib/app'; eventually has vms/db unmounted-data /data; blixard keep db /var/lib/app
blixard: cannot move /var/lib/app of VM db: the guest has no such directory
[exit 1]
$ guest db 'echo x >/opt/app/rows'; eventually has vms/db unmounted-data /data,/opt/app; blixard keep db
blixard: /opt/app of VM db also has files of the image...
[exit 1]

# The restart must not take another image. A move that fails leaves the service as it was.
$ blixard set db image=redis2 2>&1 | grep 'with image'; blixard keep db /data
blixard: warning: with image=redis2, db starts without the files in /data, /opt/app, ...
blixard: VM db would restart with another image...'blixard set db image=redis1'
[exit 1]
$ blixard set db image=redis1 2>/dev/null; redis set second 2; blixard keep db /data size=4M name=small 2>&1 | grep -v '^ '; redis dbsize; guest db 'ls -A /data'
OK
blixard: warning: VM db restarts without the new mounts, because the move has failed
blixard: ...needs a size of at least 8M...
The files are still on the first disk. These new volumes stay attached: small
2
dump.rdb

# The move goes on without its command. The volume of the first VM is not taken.
$ blixard keep db /data & eventually grep mount= vms/db/spec; kill $!; wait $! 2>/dev/null || true; blixard keep db /data; redis dbsize; guest db 'ls -A /data'; grep -o 'mount=[^ ]*' vms/db/spec
db unchanged
2
dump.rdb
mount=db-data2:/data
$ clean_up
