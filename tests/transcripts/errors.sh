$ exec 2>&1; for vm in k1 p web; do blixard launch tiny $vm memory=64M disk=16M > /dev/null; done
$ blixard stop k1 p > /dev/null; blixard set p protect=yes

# A VM is called by its name, even if the command has used its number.
$ fails blixard set web disk=8M; fails blixard set 3 disk=8M
blixard: VM web: ...
blixard: VM web: ...
$ blixard volume create data size=8M > /dev/null; blixard vm attach k1 volume=data; fails blixard volume delete data
blixard: volume 'data' is busy: it is attached to vm k1; detach it first

# The command line states a remedy as a command.
$ fails blixard exec k1 true; fails blixard delete p
blixard: VM k1 is stopped; start it with 'blixard start k1'
blixard: VM p is protected; lift that with 'blixard set p protect=no'

# The tree states it as a write.
$ fails echo delete > vms/2/ctl; tail -n 1 err
...Device or resource busy
...Z VM p is protected; lift that with 'echo set protect=no > vms/p/ctl'
$ tail -n 1 errors
{"time":"...Z","errno":"EBUSY","message":"VM p is protected; lift that with 'echo set protect=no > vms/p/ctl'","subject":{"path":"vms/2","name":"p"},"parts":[{"text":"VM "},{"vm":{"id":2,"name":"p"}},{"text":" is protected; lift that with "},{"write":{"path":"vms/p/ctl","line":"set protect=no"}}],"own":...}
$ echo set protect=no > vms/p/ctl; blixard delete p > /dev/null; fails test -e vms/2
