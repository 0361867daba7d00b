# No guest boots. The newest backup is on gamma when that dies, so the VM goes on from an older one.
$ blixard node cordon alpha beta; new_vm db 1; blixard node undrain beta
$ for node in alpha gamma; do blixard plan create on-$node dir=$SCRATCH/on-$node node=$node keep-last=2 2>/dev/null; done
$ blixard plan run on-alpha; set_byte vms/db 2; blixard plan run on-gamma; set_byte vms/db 3
$ lab kill gamma; eventually has nodes/gamma state lost; blixard node recover gamma | tail -1; bytes_of vms/db
db is stopped on beta, from db@...; kept volumes: db-root-kept
1

# The backup on gamma is reachable again, but is no earlier state of the VM.
$ lab start gamma; eventually has volumes/db-root-kept state ready; blixard node undrain gamma; set_byte vms/db 4
$ lab kill beta; eventually has nodes/beta state lost; blixard node recover beta | tail -1; bytes_of vms/db; value vms/db recovery-plan
db is stopped on gamma, from db@...; kept volumes: db-root-kept2
1
on-alpha
$ lab start beta; eventually has volumes/db-root-kept2 state ready; bytes_of volumes/db-root-kept{,2}; value vms/db kept-volumes
3 4
db-root-kept db-root-kept2
$ blixard volume set db-root-kept{,2} protect=no; blixard plan delete on-alpha on-gamma; clean_up
blixard: warning: no plan saves db any longer...
