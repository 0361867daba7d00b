# A stack from one file, with a visitor who keeps writing.
$ . $REPOSITORY/tests/transcripts/cluster/up.bash; echo set domain=localhost >ctl; import_postgres; release one
$ write_spec env=DATABASE=db; up; start_writing
create volume data
create vm web
create vm db
db healthy
web healthy
$ entries() { { echo from=1 >&0; cat; } <>log | grep -c user=root; }; before=$(entries); up; [ $(entries) = $before ]
nothing to do

# A good version.
$ release two; up; ask; lost_rows; value vms/web update-snapshots
update vm web: image shop... -> shop
web updated
two
db/before-web-1
