# The node is lost during a move: first before the switch, and then after it.
$ launch db disk=8M storage=shared ha=restart node=beta; ctl db 'set node='; echo cordon >nodes/alpha/ctl; stamp db one
$ lose() { lab hold $1 $2; echo 'move storage=fast' >vms/db/ctl; lab await; lab kill $1; lab release; eventually has vms/db node $3; }
$ lose beta storage-move-report gamma; cat vms/db/wait; value vms/db storage-name; stamps db; stamp db two; lab start beta
running
shared
: one
$ lose gamma storage-move-switch beta; cat vms/db/wait; value vms/db storage-name; stamps db; lab start gamma; clean_up
running
fast
: two
