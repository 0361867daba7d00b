# A daemon dies at the switch of a storage move, while its guest writes.
$ launch db disk=16M storage=local node=beta; write_records db; pid=$(value vms/db pid); run_dir=$(files_of vms/db)/1
$ hold() { lab hold beta $1; echo "move storage=$2" >vms/db/ctl; lab await; }; cpus() { qemu_status $run_dir | grep -o '"status": "[a-z]*"'; }
$ settle() { eventually has vms/db operations ''; cat vms/db/wait; value vms/db storage-name; value vms/db warning; }

# Before the decision. The loss of the node fails the move.
$ hold storage-move-report shared; lab kill beta; lab release; cpus; eventually has vms/db state paused; value vms/db warning
"status": "paused"
it is paused while its disk switches to another storage...
$ lab start beta; settle; guest db true
running
local

# After the decision.
$ hold storage-move-switch shared; lab kill beta; lab release; cpus; value vms/db warning
"status": "paused"
it is paused while its disk switches to another storage...
$ lab start beta; settle; guest db true
running
shared

# A cancel ends the pause, and the end of a move does not end a user's pause.
$ hold storage-move-report local; echo cancel >operations/$(value vms/db operations)/ctl; lab release; settle; guest db true
running
shared
$ hold storage-move-switch local; echo pause >vms/db/ctl; eventually has vms/db state paused; lab release; settle; lab kill beta; cpus; lab start beta
paused
local
"status": "paused"

# QEMU dies with its daemon. Every write that the guest has seen complete is on the new copy.
$ eventually has vms/db error ""; ctl db resume; has vms/db pid $pid; guest db 'test ! -e /stopped'; hold storage-move-switch shared
$ count=$(grep -ao 'record [0-9]*\.' vms/db/log | tail -1 | tr -dc 0-9); lab kill beta; kill -KILL $pid; lab release
$ lab start beta; eventually has vms/db generation 2; settle; has_records db $count; clean_up
running
shared
