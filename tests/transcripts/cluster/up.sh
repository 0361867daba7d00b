# A stack from one file, with a visitor who keeps writing.
$ . $REPOSITORY/tests/transcripts/cluster/up.bash; echo set domain=localhost >ctl; import_postgres; release one
$ write_spec env=DATABASE=db; up; start_writing
create volume data
create vm web
create vm db
db healthy
web healthy
$ versions() { value vms/web version; value vms/db version; }; before=$(versions); up; [ "$(versions)" = "$before" ]
nothing to do

# A good version.
$ release two; up; ask; lost_rows; value vms/web update-snapshots
update vm web: image shop... -> shop
web updated
two
db/before-web-1
