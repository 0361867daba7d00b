# Follows docs/cluster/two-hosts-and-a-witness.md. Alpha is the witness.
$ follow() { documented cluster/two-hosts-and-a-witness.md $1 | sed "s|/srv|$SCRATCH|; s/memory=1G/memory=384M/; s/restore-after=10m/restore-after=10s/" >$SCRATCH/script; timeout 300 env -C $SCRATCH sh -e script; }
$ blixard --at "unix!$SCRATCH/beta/data/sock" image import postgres $BLIXARD_POSTGRES member=old; printf sesame | blixard secret set pg
ready
$ blixard node cordon gamma; follow 3 >/dev/null; blixard node undrain gamma; value vms/db node; follow 4; value . health; tail -n +2 risks
beta
recovery-point 20...Z
would-lose ...s
healthy
$ sql() { blixard exec -nu postgres db -- psql -qAtc "$1"; }; eventually sql 'select 1'; sql 'create table log (n int)'
$ add() { sql "insert into log select generate_series($1, $2)"; }; rows() { eventually sql 'select 1'; sql 'select count(*), max(n) from log'; }
$ die() { local qemu=$(value vms/db pid); lab partition beta; lab kill beta; kill -KILL $qemu; eventually has nodes/beta state lost; }
$ return_beta() { lab heal; lab start beta; eventually has volumes/pgdata-kept state ready; eventually has volumes/db-root-kept state ready; }

# The schedule saves the first rows. The pause then keeps the later ones out of the backups.
$ add 1 100; added=$(date -u +%FT%T.%3NZ); is_saved() { [[ $(value vms/db recovery-point) > $added ]]; }; PATIENCE=180 eventually is_saved
$ blixard plan pause minutely; cat backups/minutely/wait; add 101 150; ip=$(value vms/db ip)
ok
$ die; follow 5 | tail -1; rows; has vms/db ip $ip
db is running on gamma, from db@...; kept volumes: ...
100|100

# The host returns with the later rows, and the VM moves back with those that it has got since.
$ add 201 210; return_beta; follow 6 >/dev/null; grep -cx '[0-9]\+' $SCRATCH/old.sql; rows
150
110|210
$ follow 7 >/dev/null 2>&1; value vms/db node; rows
beta
110|210

# With ha=restore, nobody gives a command.
$ follow 8 2>/dev/null; blixard plan run minutely; add 211 220; grep ^blixard_cluster_vm_max_loss metrics
db ready
blixard_cluster_vm_max_loss_seconds{vm="1",name="db"} 300...
$ die; eventually has vms/db node gamma; rows
110|210

# The how-to leaves no risk. The pause was the choice of this test.
$ return_beta; blixard plan resume minutely; eventually has . risks 0; tail -n +2 risks
$ blixard plan pause minutely; cat backups/minutely/wait >/dev/null
$ blixard plan delete minutely; blixard volume set pgdata-kept db-root-kept protect=no; clean_up
