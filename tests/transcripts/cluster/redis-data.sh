# Redis without a volume. As the official image, this one declares no VOLUME, and works in /data. It continues services.sh.
$ files='cp /usr/bin/redis-check-rdb bin/redis-server; cp /usr/bin/redis-cli bin; mkdir -p data opt/app; echo program >opt/app/main'
$ files+='; cp -L --parents $(ldd bin/redis-* | grep -o "/lib[^ ]*" | sort -u) .'; config='"Cmd": ["redis-server"], "WorkingDir": "/data"'
$ for version in 1 2; do image redis$version "$files; echo $version >version" "$config"; done
$ redis() { eventually blixard exec -n db -- redis-cli -e ping; blixard exec -n db -- redis-cli -e "$@"; }
$ risks() { grep -o '^data-[a-z-]*' risks || true; }; update() { blixard update $1 --image $2 2>&1 | grep -v check=; }

# Scratch files are no risk. The first dump is.
$ up redis1 db disk=200M; redis set first 1; guest db 'mkdir -p /var/log /var/cache; for f in /tmp/a /var/log/a /var/cache/a /etc/a /data/a.pid; do echo x >$f; done'; risks
OK
$ redis save; eventually has vms/db unmounted-data /data; risks; call db 'update image=redis2 preview=yes' | grep ^loss
OK
data-unmounted
loss the new version of db starts without the files in /data, ...
$ as ann show db | grep -o -e /data -e 'would drop'
would drop

# The second key is only in memory.
$ redis set second 2; blixard keep db size=16M; blixard keep db /data; risks; guest db 'ls -A /data'
OK
db mount=db-data:/data
db unchanged
a.pid
dump.rdb
$ update db redis2; guest db 'cat /version'; redis mget first second | xargs; risks
db updated
2
1 2
