# Continues up.sh. A bad migration damages the database, and the command that is shown mends that.
$ release crashing; fails up 2>&1 | sed '/^An earlier update/d'; ask; [ -n "$(lost_rows)" ]
update vm web: image shop... -> shop
blixard: the update of VM web has failed: ...3...; it was rolled back to image shop...
  the migration has failed halfway
If the failed version has damaged db, this discards what db has written since ...:
  blixard stop web && blixard snapshot revert db before-web-... && blixard start web
two
$ blixard up $SCRATCH/shop.blx 2>&1 | tail -n 1 | grep -c "revert to $(grep -o 'before-web-[0-9]*' $SCRATCH/failure) instead"
1
$ revert_database 2>/dev/null; ask; lost_rows
web stopped
web running
two

# Its correction, and the way back from that.
$ release three; up; ask; lost_rows
update vm web: image shop... -> shop
web updated
three
$ blixard rollback web 2>/dev/null; ask; lost_rows; stop_writing
web rolled back
two
