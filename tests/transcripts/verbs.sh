# The commands that wait for a verb, with simulated VMs. `./soak commands-COMMIT` also runs them with that release's program.
$ exec 2>&1; blixard() { "$COMMAND" "$@"; }
$ blixard launch tiny web memory=64M disk=16M tags=prod; blixard new vms name=off image=tiny memory=64M
1
2
$ blixard pause web; blixard resume web; blixard stop --all; blixard start --tag prod; blixard restart --ready web
web paused
web running
web stopped
off defined
web running
web ready
$ blixard set web cpus=2 "note=it's #1"; blixard show web --json | jq -r .spec.note; blixard set web cpus=1
blixard: ...web needs a restart for cpus=2
it's #1
$ blixard set web memroy=1G; blixard start nosuch
blixard: ...did you mean 'memory'...
blixard: VM 'nosuch' was not found...
[exit 1 1]
$ blixard volume create data size=8M; blixard vm attach web volume=data; blixard volume set data size=+8M --wait; blixard vm detach web volume=data
ready
$ blixard snapshot create web; blixard snapshot create web base --json | jq -r .state; blixard snapshot create web base
snap-1
ready
blixard: ...exists...
[exit 1]
$ blixard snapshot revert web snap-1; blixard snapshot rm web snap-1; blixard snapshot list web --json | jq -r '.[].name'; cat vms/web/state
base
running
$ blixard clone web copy; blixard rename copy twin; blixard list state=running | cut -d ' ' -f 1 | xargs; blixard status --json | jq '.vms | length'
3
name web
3

# Work that fails after its write: this hypervisor cannot save memory, and a file stands where a VM's directory belongs.
$ blixard suspend web; blixard snapshot create web warm --memory
blixard: VM web is running: ...suspending failed: this hypervisor does not support...
blixard: ...taking snapshot warm failed: this hypervisor does not support...
[exit 1 1]
$ touch $DATA/vms/4; blixard new vms name=bad image=tiny memory=64M; blixard start bad; blixard stop bad
4
blixard: VM bad ...failed...
bad stopped
[exit 1 0]
$ blixard start off; blixard set off protect=yes; blixard vm attach web volume=data
off running
$ blixard delete --force off web twin; blixard list | cut -d ' ' -f 1 | xargs; cat vms/off/state
blixard: ...protected...
blixard: the volumes of web stay; to remove them: blixard volume delete data
name off bad
running
[exit 1 0]
$ blixard volume delete data; blixard run -f 'exit 3' 2>/dev/null
[exit 3]
$ blixard kill --all >/dev/null; blixard node drain alpha; blixard node undrain alpha
