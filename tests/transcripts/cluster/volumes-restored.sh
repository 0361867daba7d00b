# After the cluster's backup, one volume passes to another VM, and one stays.
$ for name in kept passed; do blixard volume create $name size=8M >/dev/null; done
$ launch a disk=8M & launch b disk=8M; wait
$ ctl a 'attach volume=kept'; ctl a 'attach volume=passed'; stamp a one; ctl a 'snapshot name=one'; stamp a two
$ blixard cat backup >$SCRATCH/cluster
$ ctl a 'detach volume=passed'; ctl b 'attach volume=passed'; stamp b three; ctl b snapshot; stamp b four

$ blixard kill a b >/dev/null; lab kill alpha; cd $SCRATCH/alpha; mv data old
$ blixard cluster restore ../cluster --node alpha --advertise 10.98.0.1 >/dev/null 2>&1; mv old/{vms,volumes} data; lab start alpha
$ for name in kept passed; do eventually has volumes/$name state ready; done; eventually test -d vms/b/snapshots/found-1
$ blixard volume create copy from=b/found-1/passed >/dev/null; ctl a 'attach volume=copy'
error its disk was found...
[exit 1]
$ ctl a 'revert name=one'; ctl a start; stamps a
blixard: warning: this also reverts the volume kept...
error its disk was found...
: one
copy: passed three
kept: kept one
passed: passed four
[exit 1 0]
$ clean_up
