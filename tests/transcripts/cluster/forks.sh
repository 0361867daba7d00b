$ launch dev disk=8M node=alpha; ctl dev 'set node='; stamp dev parent; start_counter dev; count dev
1
$ blixard snapshot create dev cold; blixard fork dev/cold
cold
blixard: ...snapshot 'cold' has no memory...
[exit 1]

# The kernel reseeds by itself at intervals of half its uptime, and would then hide a missing reseed.
$ guest dev 'until [ $(cut -d. -f1 /proc/uptime) -ge 30 ]; do sleep 2; done; head -c 16 /dev/urandom >/dev/null'; ctl dev 'snapshot name=warm memory=yes'
$ stamp dev later; as ann fork dev/warm; blixard fork dev/warm memory=256M; blixard fork dev/warm expires=1h protect=yes
blixard: ...no permission...
blixard: ...was saved with memory=128M...
blixard: ...protect=yes forbids the deletion...
[exit 1 1 1]
$ forks=$(blixard fork dev/warm --count 5 name=copy expires=1h); each() { for vm in $forks; do "$1" $vm "${@:2}" || return; done; }
$ each guest 'xxd -p -c 8 -l 256 /dev/urandom' | sort -u | wc -l
160
$ each count | uniq -c; each stamps | uniq -c
...5 2
...5 : parent
$ each stamp '$(hostname)'; each stamps | xargs; stamps dev
: copy-1 : copy-2 : copy-3 : copy-4 : copy-5
: later
$ addresses() { guest $1 "ping -c 1 $(cat vms/dev/ip) >/dev/null; ip addr show eth0" | awk -F '[ /]+' '/ether/ { print $4 } /inet / { print $3 }'; }
$ recorded() { value vms/$1 mac; value vms/$1 ip; }; each addresses | diff - <(each recorded); each recorded | sort -u | wc -l
10

# They map one sealed file, and link one layer.
$ template() { stat -Lc %i /proc/$(value vms/$1 pid)/fd/9; }; each template | uniq | wc -l; echo x | dd of=/proc/$(value vms/copy-1 pid)/fd/9 conv=notrunc status=none
1
dd: ...Operation not permitted
[exit 1]
$ stat -c '%i %U %a' $SCRATCH/alpha/data/vms/{2..6}/layer-*.qcow2 | uniq; stat -c %a $SCRATCH/alpha/data/vms/{1,2}
... root 444
1710
1710

# A fork outlives its source and its daemon, and is an ordinary VM.
$ blixard kill dev >/dev/null; echo delete >vms/dev/ctl; lab kill alpha; lab start alpha; eventually test ! -e vms/1/status
$ blixard migrate copy-1; blixard snapshot rm copy-2 forked; ctl copy-3 suspend; ctl copy-3 resume; each count | uniq -c
beta
...5 3
$ blixard clone copy-4 kept >/dev/null; value vms/kept expires; ctl copy-4 restart; for vm in 1 2 3 4; do stamps copy-$vm; done | xargs
: copy-1 : copy-2 : copy-3 : copy-4
$ for vm in $forks; do echo 'set expires=1s' >vms/$vm/ctl; done; eventually awk 'END { exit NR != 2 }' vms/list; clean_up
