# A year of PostgreSQL and Redis. Each step adds a row to both, and then reads all rows back.
$ mkdir $SCRATCH/stack; stack=$SCRATCH/stack; printf sesame | blixard secret set password
$ blixard image import pg $BLIXARD_POSTGRES member=old; blixard image import redis $BLIXARD_POSTGRES member=redis-old
ready
ready
$ printf '%s\n' 'dir /data' 'appendonly yes' 'appendfsync always' >$stack/redis.conf
$ printf '%s\n' 'volume name=pgdata size=200M' 'volume name=rdata size=16M' >$stack/spec
$ echo 'vm name=db image=pg memory=384M mount=pgdata:/var/lib/postgresql secret=POSTGRES_PASSWORD:password' >>$stack/spec
$ echo "vm name=cache image=redis memory=256M mount=rdata:/data file=redis.conf:/etc/redis.conf secret=REDISCLI_AUTH:password cmd='redis-server /etc/redis.conf --requirepass \$REDISCLI_AUTH'" >>$stack/spec
$ blixard apply $stack/spec >/dev/null; blixard start db cache --ready >/dev/null; password=sesame
$ sql() { blixard exec -n -e PGPASSWORD=$password ${db:-db} -- psql -h $(value vms/${db:-db} ip) -U postgres -qAtc "$1"; }
$ redis() { blixard exec -n -e REDISCLI_AUTH=$password ${cache:-cache} -- redis-cli -e "$@"; }
$ up() { eventually sql 'select 1' && eventually redis llen log; }; again() { blixard restart db cache --ready >/dev/null; }
$ check() { up && sql 'select step from log order by id' | cmp - $SCRATCH/rows && redis lrange log 0 -1 | cmp - $SCRATCH/rows; }
$ step() { up && sql "insert into log (step) values ('$1')" && redis rpush log $1 >/dev/null && echo $1 >>$SCRATCH/rows && check; }

# Existing data comes in.
$ PATIENCE=900 eventually grep -q "listening on IPv4" vms/db/log; up; seq 2000 >$SCRATCH/rows; sql 'create table log (id serial, step text)'
$ blixard exec -u postgres db -- psql -qc 'copy log (step) from stdin' <$SCRATCH/rows; blixard exec cache -- xargs redis-cli rpush log <$SCRATCH/rows; step imported
2000

# A mount and a variable are added, and the password is rotated.
$ blixard volume create dumps size=16M; blixard set db mount+=dumps:/dumps env+=TZ=UTC 2>/dev/null; sed -i '/name=db /s|$| mount=dumps:/dumps env=TZ=UTC|' $stack/spec
$ sql "alter user postgres password 'secret'"; printf secret | blixard secret set password; value vms/cache next-start
secret=REDISCLI_AUTH:password
$ again; fails redis ping >/dev/null 2>&1; password=secret; step rotated; guest db 'echo $TZ; grep -o /dumps /proc/mounts'
UTC
/dumps

# The images are updated. Only `set` takes the new ones, and one of them is rolled back.
$ blixard image import --update pg $BLIXARD_POSTGRES member=new; blixard image import --update redis $BLIXARD_POSTGRES member=redis-new
updated
updated
$ blixard diff $stack/spec | grep -c 'is newer'; value vms/db newer-image; old=$(value vms/db image); blixard set db image=pg 2>/dev/null; blixard set cache image=redis 2>/dev/null
2
pg
$ again; step updated; guest db 'echo $RELEASE'; guest cache 'echo $RELEASE'; blixard image prune
new
new
$ blixard set db image=$old 2>/dev/null; blixard restart db --ready >/dev/null; step rolled-back; guest db 'echo ${RELEASE-old}'
old

# A volume fills up, and grows.
$ guest cache 'cat /dev/zero >/data/filler || true' 2>/dev/null; eventually grep '/data=100%' vms/cache/status; value vms/cache warning
/data is 100% full; delete files, or raise the size= of its volume
$ blixard volume set rdata size=64M >/dev/null; sed -i 's/size=16M/size=64M/' $stack/spec; eventually sh -c '! grep ^warning vms/cache/status'; step grown
$ timeout 5 cat vms/cache/events | grep -o 'file system .*'
file system full: /data is ...% full
file system freed

# The VMs are lost, restored beside their old volumes, and get their spec file again.
$ for vm in db cache; do blixard backup create $vm $SCRATCH/backups >/dev/null; done; blixard delete --force db cache 2>/dev/null
$ for vm in db cache; do blixard backup restore $SCRATCH/backups --backup $vm >/dev/null 2>&1; done; blixard start db cache --ready >/dev/null; step restored
$ blixard apply $stack/spec | grep -c '^# warning: .*mount='; again; step applied; guest db 'echo ${RELEASE-old}'; guest cache 'echo $RELEASE'
3
old
new

# A power cut.
$ blixard kill db cache >/dev/null; blixard start db cache --ready >/dev/null; step killed; tail -n 8 $SCRATCH/rows | xargs
imported rotated updated rolled-back grown restored applied killed
$ clean_up
