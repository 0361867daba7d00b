# An application and its database run on two nodes. The application writes a last row when it is told to stop.
$ . $REPOSITORY/tests/transcripts/cluster/outside.bash; $REPOSITORY/tests/fixtures/make-container true '"Cmd": ["sh"]' | blixard image import box - >/dev/null
$ up() { blixard launch box $1 memory=160M tags=shop "${@:2}" >/dev/null; }; write() { guest app "echo $1 | nc -w 5 db.blixard 5432"; }
$ up db node=alpha check=tcp:5432 check-every=1s 'cmd=nc -ll -p 5432 -e sh -c "cat >>/rows; sync"'
$ up app node=beta after=db egress=api.example 'cmd=trap "sleep 5; echo last | nc db.blixard 5432; exit" TERM; while :; do sleep 1; done'

# egress= blocks the database and says so, until a rule names it.
$ is_denied() { write refused; denied vms/app | grep ^db.blixard; }; eventually is_denied; denied vms/app | grep ^db.blixard
db.blixard:5432 it is not in egress=
$ has_row() { write $1 && guest db "grep -x $1 /rows"; }; blixard set app egress+=db.blixard:5432; eventually has_row allowed
$ blixard set app egress+=bd.blixard:5432; blixard set app egress-=bd.blixard:5432
blixard: warning: ...egress=bd.blixard:5432 names no VM that its owner may use, so it allows nothing

# The rule follows a restore to another address.
$ blixard backup create db $SCRATCH/backups >/dev/null; blixard kill db >/dev/null; blixard delete -f db; blixard backup restore $SCRATCH/backups ip=10.42.7.7 >/dev/null 2>&1
blixard: warning: after= or egress= of the VM app still needs...
$ blixard start db --ready 2>/dev/null; eventually has_row restored
db ready

# The database is named first, and still gets the last row.
$ blixard restart db app --ready 2>/dev/null; guest db 'uniq /rows'
app ready
db ready
allowed
restored
last
$ clean_up
