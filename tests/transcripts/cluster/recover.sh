# Gamma dies with five VMs. The plan is on alpha, which takes none, so beta reads the backups through the tree.
$ blixard node cordon alpha beta; blixard volume create data size=8M; dir=$SCRATCH/backups
$ launch db disk=8M tags=saved; ctl db 'attach volume=data'; launch web disk=8M after=db tags=saved
$ new_vm idle 1 tags=saved; new_vm unsaved 2; launch diskless; blixard node undrain beta
$ blixard plan create often dir=$dir node=alpha tag=saved keep-last=3
blixard: warning: damaged chunks would go unnoticed...
blixard: warning: it has no every=, and no recent backup...
$ stamp db one; scribble db 2 5; scribble web 1; db_sums=$(sums db); blixard plan run often; ip=$(value vms/db ip)

# The newest backup of db is damaged in its volume, and that of web was made by hand.
$ stamp db two; blixard plan run often; scribble web 3; web_sums=$(sums web); by_hand=$(blixard backup create web often --plan)
$ chunk=$( (echo data two; cat /dev/zero) | head -c 1M | sha256sum | cut -c -64); test -e $dir/chunks/${chunk::2}/$chunk; echo damage >$_
$ stamp db three; scribble db 7; later_sums=$(sums db); ctl db 'snapshot name=mine'
$ blixard node recover gamma
blixard: node gamma is up, and only a lost one can be recovered...
[exit 1]
$ lab qemu gamma; guests=$REPLY; lab kill gamma; kill -KILL $guests; eventually has nodes/gamma state lost
$ blixard node recover gamma
vm ...
db ...stranded ...yes ...db@...Z ...s ...often ...--host-off
web ...stranded ...yes ...web@...Z ...s ...often ...--host-off
idle ...stranded ...no ...idle@...Z ...often ...-
unsaved ...stranded ...no ...none ...
diskless ...stranded ...yes ...not-needed ...--host-off
db: it loses its snapshot, because backups have none
blixard: gamma may only be cut off, and then still runs these VMs: db web diskless; power its host off, and then add --host-off
[exit 1]
$ printf 'y\nn\n' | script -qc 'blixard node recover gamma' /dev/null | grep -o 'powered off?\|^Recover .*?\|not confirmed' | sed 's/.*Recover/Recover/'
powered off?
Recover db web idle unsaved diskless?
not confirmed
$ blixard node recover gamma --host-off >$SCRATCH/output 2>$SCRATCH/errors
[exit 1]
$ grep ' is .* on ' $SCRATCH/output; grep -v 'is waiting' $SCRATCH/errors
db is running on beta, from db@..., which was ... old; kept volumes: db-root-kept data-kept
web is running on beta, from web@..., which was ... old; kept volumes: web-root-kept
idle is stopped on beta, from idle@..., which was ... old; kept volumes: idle-root-kept
diskless is running on beta, and needed no backup
blixard: warning: db: skipped ...db@...is damaged...
blixard: unsaved was not recovered: ...
$ diff <(sums db) - <<<$db_sums; diff <(sums web) - <<<$web_sums; has vms/web recovery-backup $by_hand; has vms/db ip $ip; bytes_of vms/idle
1

# Web has waited for db's guest.
$ last() { timeout 1 cat vms/$1/events | grep "vms/[0-9]* $2" | tail -1 | cut -d " " -f 1; }; test $(last db "guest.ready") -lt $(last web running)

# The host returns, and its old disks have the later data.
$ grep '^state\|^kept-from\|^awaits' volumes/data-kept/status
state creating
kept-from volume 'data'
awaits-node gamma
$ lab start gamma; for name in data db-root web-root idle-root; do eventually has volumes/$name-kept state ready; done
$ for name in data db-root; do blixard cat volumes/$name-kept/data >$SCRATCH/read; qemu-img convert $SCRATCH/read $SCRATCH/raw; md5sum <$SCRATCH/raw; done | cut -c -32 | sort | diff - <(echo "$later_sums")
$ bytes_of vms/unsaved; value vms/unsaved recovery; value vms/db node
2
beta
$ blixard volume set {data,db-root,web-root,idle-root}-kept protect=no; blixard plan delete often; clean_up
blixard: warning: no plan saves db, web...
