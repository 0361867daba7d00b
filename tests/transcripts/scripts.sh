# Lists for scripts, and the spellings of commands, on a simulated node.
$ exec 2>&1; cd "$SCRATCH"; for name in web10 web2 db; do blixard vm create $name image=tiny disk=1G tags=${name%%[0-9]*} >/dev/null; done
$ blixard list -q 'name=web*' --sort name; blixard list --no-header --columns name,image name=db; blixard show db --value image
web2
web10
db    tiny
tiny
$ blixard set db snapshot-every=1d; blixard show db --value snapshot-every
1d
# In a new PID namespace, the process group has no number.
$ unshare --map-current-user --pid --fork blixard set db snapshot-every=2d; blixard show db --value snapshot-every
2d
$ blixard show db --value stat
blixard: ...has no value for 'stat'; did you mean 'state'?
[exit 1]
$ blixard delete db missing; blixard list -q | wc -l
blixard: ...missing...nothing was deleted
3
[exit 1 0]
$ blixard delete $(blixard list -q tag=web) >/dev/null; blixard list -q
db

# Other spellings.
$ blixard pool create lab subnet=10.77.0.0/24; blixard network list -q | grep lab; blixard volume create data size=1M; blixard vm attach db data; blixard volume list -q
lab
data
$ blixard set db pool=lab ip=10.77.0.9 >/dev/null; blixard start db >/dev/null; blixard show db --value ip
10.77.0.9
$ blixard snapshot create db clean; blixard snapshot create db old; blixard snapshot rm db/old; blixard snapshot list db -q
clean
old
clean
$ for guess in 'set db userdata=f' 'set db autostart=true' 'set db volume+=data' 'image search' audit df; do blixard $guess 2>&1 | grep -m 1 -o -e --userdata -e after= -e 'vm attach' -e catalogue/list -e 'cat log' -e 'storage list'; done
--userdata
after=
vm attach
catalogue/list
cat log
storage list

$ guess() { BLIXARD_COMPLETE=fish blixard -- blixard "$@" | cut -f 1; }
$ guess snapshot revert db cl; guess clone db/; guess logs d; guess cp db; guess image import debian-12 | grep -x debian-12
clean
db/clean
db
db:/
debian-12

# The column of addresses also has the name of the attribute.
$ blixard list --no-header --columns ip name=db
10.77.0.9
