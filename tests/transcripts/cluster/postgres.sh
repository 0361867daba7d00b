$ for tag in old new; do blixard image import pg-$tag $BLIXARD_POSTGRES member=$tag; done; printf sesame | blixard secret set pg
ready
ready
$ blixard volume create pgdata size=20G; data=mount=pgdata:/var/lib/postgresql
$ blixard launch pg-old db memory=384M $data >/dev/null
blixard: VM db failed: the entry point exited with 2; ...
...
  /start: ...POSTGRES_PASSWORD: is needed for a new database
[exit 1]
$ blixard delete --force db 2>/dev/null; blixard launch pg-old db memory=384M $data secret=POSTGRES_PASSWORD:pg env=TZ=UTC check=tcp:5432 check-every=2s >/dev/null

# An application in another VM reaches it by name.
$ blixard launch pg-old app memory=256M cmd='sleep 1d' secret=PGPASSWORD:pg after=db >/dev/null 2>&1
$ sql() { blixard exec -n app -- psql -h db.blixard -U postgres -qAtc "$1"; }; sql 'create table log (step text)'
$ step() { eventually sql 'select 1'; sql "insert into log values ('$1'); select string_agg(step, ' ') from log"; }; step started
started
$ blixard exec -n -e PGPASSWORD=wrong app -- psql -h db.blixard -U postgres
psql: ...password authentication failed...
[exit 2]
$ kill -KILL $(value vms/db pid); eventually has vms/db generation 2; cat vms/db/ready; step killed
ready
started killed
$ blixard set db image=pg-new 2>/dev/null; blixard restart db --ready 2>/dev/null; guest db 'echo $RELEASE'; step upgraded
db ready
new
started killed upgraded
$ blixard migrate db >/dev/null; step migrated
started killed upgraded migrated
$ blixard backup create db $SCRATCH/backups >/dev/null; blixard delete --force --volumes db; blixard backup restore $SCRATCH/backups >/dev/null
blixard: restored db from db@...
$ blixard start db --ready 2>/dev/null; step restored; blixard exec -nu postgres db -- psql -Atc 'select count(*) from log'; value vms/db image
db ready
started killed upgraded migrated restored
5
pg-new
$ clean_up
