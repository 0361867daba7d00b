# Continues plans.sh. The owner gets the saved disks back.
$ before=$(sums db); scribble db 3; ctl db kill
$ echo n | script -qec "set -m; blixard backup restore $dir --backup db --replace; exit" /dev/null | grep -o 'volumes data\|Replace?\|not confirmed'
volumes data
Replace?
not confirmed
$ as ann backup restore --plan nightly --backup db --replace; ctl db start; diff <(sums db) - <<<$before
blixard: warning: --replace discards the present data on the disk of VM db, and on those of its volumes...
blixard: restored db from db@...
1
$ clean_up
