# Continues plans.sh. The owner gets the saved disks back.
$ before=$(sums db); scribble db 3; ctl db kill
$ as ann restore-vm --plan nightly --backup db --replace; ctl db start; diff <(sums db) - <<<$before
blixard: restored db from db@...
1
$ clean_up
