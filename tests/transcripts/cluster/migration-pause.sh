# A pause overtakes the resume on a migration's target. The guest's shared volume can still grow.
$ blixard volume create data size=4M storage=shared >/dev/null; launch web disk=8M storage=shared node=alpha volume=data; ctl web 'set node='; stamp web one
$ lab hold beta migration-committed; echo migrate node=beta >vms/web/ctl; lab await; lab kill beta; lab release
$ echo pause >vms/web/ctl; lab start beta; cat vms/web/wait; blixard volume set data size=16M
paused
$ ctl web resume; stamps web; eventually guest web 'grep 32768 /sys/block/vdb/size'
: one
data: data one
# The same on the source of a migration that is cancelled in its final pause.
$ lab hold alpha migration-received; echo migrate node=alpha >vms/web/ctl; lab await; lab kill beta
$ blixard migrate web --cancel >/dev/null; lab release
$ echo pause >vms/web/ctl; lab start beta; cat vms/web/wait; blixard volume set data size=32M
paused
$ blixard resume web >/dev/null; stamps web; eventually guest web 'grep 65536 /sys/block/vdb/size'
: one
data: data one
$ clean_up
