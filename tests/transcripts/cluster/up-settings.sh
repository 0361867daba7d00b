# Continues up.sh. The next `up` tries again what was rolled back.
$ blixard rollback web; blixard rollback web; ask; lost_rows
blixard: warning: this returns web to image shop... and to the data of its disk and volumes from ...
blixard: warning: the rollback of web does not revert db, ...
web rolled back
blixard: warning: web has returned to snapshot before-update-1 already, so nothing changes
web unchanged
one
$ up; ask; lost_rows
update vm web: image shop... -> shop
web updated
blixard: warning: this updates web to image shop again, which its last rollback has left...
two

# A new setting. A person is asked before the rollback.
$ write_spec env=DATABASE=db env=GREETING=!; up; ask; lost_rows
change vm web: env
update vm web
web updated
two!
$ echo n | script -qec 'blixard rollback web' /dev/null | grep -o 'not confirmed'; ask
not confirmed
two!
$ blixard rollback web 2>/dev/null; ask; lost_rows
web rolled back
two

# A bad setting leaves nothing for the next boot.
$ write_spec env=DATABASE=absent; fails up; ask; lost_rows; fails grep next-start vms/web/status
change vm web: env
update vm web
blixard: the update of VM web has failed: ...; it was rolled back to image shop and to env=...
  psql: ...absent.blixard...
If the failed version has damaged db, this discards what db has written since ...:
  blixard stop web && blixard snapshot revert db before-web-... && blixard start web
two
$ write_spec env=DATABASE=db; up
nothing to do
