# `up` and `update` with VMs in every state. A server fails if it has BAD=1.
$ serve='[ -z $BAD ] || { echo it is bad; exit 3; }; exec httpd -f -h /'; spec=$SCRATCH/shop.blx
$ release() { $REPOSITORY/tests/fixtures/make-container "echo $2 >index.html; echo '${3-$serve}' >start" '"Cmd": ["sh", "/start"]' | blixard image import --update $1 - >/dev/null; }
$ release one 1; release two 1; common='memory=128M disk=100M tags=shop check=http:80/ check-every=1s check-rise=1 check-fall=1 check-grace=20s'
$ write() { printf '%s\n' "vm name=front image=two after=app $common ${front-}" "vm name=app image=two after=db $common ${app-}" "vm name=db image=one $common ${db-}" "vm name=plain image=tiny ${plain-memory=96M}" "${more-}" >$spec; }
$ up() { write; blixard up $spec "$@"; }; is_settled() { ! grep next-start vms/{db,app,front}/status; }

# A bad line stops the whole file. A VM that has never started takes the newest image.
$ echo set domain=localhost >ctl; app=cpus=none fails up; test ! -e vms/db
blixard: ...line 2: ...cpus...nothing was done
$ app=env=BAD=1; write; blixard apply $spec >/dev/null; release one 2; fails up; guest db 'cat /index.html'
change vm db: image one... -> one
db healthy
plain ready
blixard: VM app failed: the entry point exited with 3...
  it is bad
blixard: these VMs were skipped: front
2

# The corrected file goes on from there.
$ app=; up
change vm app: env
update vm app
app updated
front healthy

# A person is asked before anything changes.
$ app='env=A=${A}' more='volume name=asked size=1M' write; echo n | script -qec "blixard up $spec" /dev/null | grep -o 'not confirmed'; test ! -e volumes/asked
not confirmed

# A failure leaves the later VMs as they were.
$ db=env=BAD=1 app=env=A=1 front=note=new fails up; is_settled; fails grep -e A=1 -e note= vms/{app,front}/spec
change vm db: env
update vm db
blixard: the update of VM db has failed: ...; it was rolled back to image one and to env=...
  it is bad
blixard: these VMs were skipped: app, front

# Only what needs it is restarted, and only a container.
$ before=$(value vms/front generation); front=note=new plain=memory=112M; up; up; has vms/front generation $before
change vm plain: memory 96M -> 112M
blixard: warning: vm plain needs a restart for memory=112M
change vm front: note (none) -> new
blixard: warning: vm plain needs a restart for memory=112M
nothing to do
$ blixard restart plain --ready >/dev/null

# A protected VM stops the whole file, until that is permitted. A new volume comes with the update.
$ db=protect=yes; up; release one 3; more='volume name=data size=32M'; db+=' mount=data:/data'; fails up; test ! -e volumes/data
change vm db: protect (none) -> yes
blixard: ...line 3: ...protected...--protected...nothing was done
$ up --protected; guest db 'cat /index.html; grep -c " /data " /proc/mounts'; db=${db/yes/no}; up >/dev/null
create volume data
change vm db: mount (none) -> data:/data, volume (none) -> data
update vm db: image one... -> one
db updated
3
1

# Stopped VMs are started, with an update if they have changed.
$ blixard stop front app db >/dev/null; app=env=A=1; up
db healthy
change vm app: env
update vm app
app updated
front healthy

# An unhealthy VM is never a success.
$ guest front 'mv /index.html /away'; eventually has vms/front health unhealthy; up
nothing to do
blixard: VM front is running, but unhealthy; ...
  http:80/: status 404
[exit 1]
$ guest front 'mv /away /index.html'; eventually has vms/front health healthy

# The update outlasts its command.
$ app=env=A=2; fails up --timeout 1s; fails up; eventually has vms/app update ''; is_settled; up
change vm app: env
update vm app
blixard: timed out: the update of VM app goes on; see 'blixard show app'
blixard: ...line 2: vm app is busy: it is being updated; ...
nothing to do

# A sleeper is left asleep, or woken for its update.
$ front='http=80 idle=10s'; up >/dev/null 2>&1; eventually has vms/front state asleep; up; value vms/front state
nothing to do
asleep
$ front+=' env=A=1'; up; guest front 'echo $A'; front=env=A=1; up >/dev/null
change vm front: env
update vm front
front updated
1

# `update` skips the dependents of a failure, also through a VM that it was not given.
$ release one 4 'echo it is bad; exit 3'; release two 2; fails blixard update --tag shop --rollback; blixard update front db --rollback 2>&1 | tail -n 1
blixard: the update of VM db has failed: ...
  it is bad
blixard: VM app was skipped: it depends on db, whose update has failed
blixard: VM front was skipped: it depends on db, whose update has failed
blixard: VM front was skipped: it depends on db, whose update has failed
$ blixard update app >/dev/null; blixard set app env=A=3 2>/dev/null; blixard update app; blixard update app --settings --snapshot db; value vms/app update-snapshots
blixard: warning: app has no newer image, ...--settings...
app unchanged
app updated
db/before-app-...
