# Beta is drained for maintenance, and gets its running and its stopped VM back.
$ blixard node cordon alpha gamma; launch web disk=8M; launch db disk=8M; stamp db before; blixard stop db; blixard node undrain alpha gamma
db stopped
$ generation=$(value vms/web generation); blixard set web node=beta; blixard node drain beta --wait
failed
blixard: stays vms/1: ...
blixard: node beta: it is not empty; unless its drain was cancelled, that goes on once nothing stays
[exit 1]
$ blixard set web node=; cat nodes/beta/wait; blixard node undrain beta return=yes; value vms/web node; value vms/db node; has vms/web generation $generation
drained
beta
beta
$ ctl db start; stamps db; blixard set db ha=restore max-loss=1m 2>/dev/null; blixard set db ha=stay max-loss= 2>/dev/null; value . health
: before
healthy
$ blixard node set beta cpu-ratio=400%; blixard node set beta cpu-ratio=; cat nodes/beta/spec; clean_up
labels='' memory-ratio=100% disk-ratio=100%
