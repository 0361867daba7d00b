# Continues ceph-disks.sh. A running guest migrates, and its disk then moves to another storage.
$ blixard migrate a >/dev/null; ctl a 'move storage=local'; value vms/a storage-name; ctl a kill; boot a 2; clean_up
local
