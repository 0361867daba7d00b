# $CAT reads the mount $REMOTE. Some versions splice only into a pipe, so `piped` gives them one.
$ cd $REMOTE; set -o pipefail; piped() { $CAT "$@" | dd bs=64k status=none; }
$ job=$(blixard run 'seq 100000; sleep 0.5; seq 100001 200000; seq 50000 > result')
$ piped jobs/$job/out | cmp - <(seq 200000); piped jobs/$job/wait
succeeded
$ $CAT jobs/$job/out > $SCRATCH/out; seq 200000 | cmp - $SCRATCH/out
$ piped jobs/$job/get | tar -xO --wildcards '*result' | cmp - <(seq 50000)

$ { echo name=web image=tiny memory=128M disk=2M >&3; piped <&3; } 3<> vms/new | grep -c '^[0-9][0-9]*$'
1
$ echo start > vms/web/ctl; piped vms/web/{wait,ready}; blixard exec -n web -- uname
running
ready
Linux
$ piped vms/web/spec > /dev/null; echo set note=longer > vms/web/ctl; piped vms/web/spec | cmp - <(blixard cat vms/web/spec)
$ { echo kill >&3; piped <&3; } 3<> vms/web/call; piped sync | wc -l
done
1
$ blixard cat vms/web/disk > $SCRATCH/disk; piped vms/web/disk | cmp - $SCRATCH/disk

$ piped backup > $SCRATCH/backup; blixard cluster restore $SCRATCH/backup --data $SCRATCH/data --node restored 2>&1 | grep -o '1 VMs'
1 VMs
$ { echo delete >&3; piped <&3; } 3<> vms/web/call
done
