# The everyday commands, on the node alpha with real guests. cloud-image.sh has those that need sshd.
$ exec 2>&1; cd "$SCRATCH"
$ blixard new users name=ann role=operator > /dev/null
$ blixard launch tiny web memory=128M disk=1G tags=prod mac=BC:24:11:00:00:01 > /dev/null 2>&1
$ blixard launch tiny old memory=128M tags=test > /dev/null 2>&1
$ blixard list tag=prod | tr -s ' '
...name state health address cpus memory disk node owner tags
web running - 10.42.0.2 1 128M 1G alpha root prod
$ blixard list --json state=running | jq -r '.[].name'
web
old
$ blixard list colour=red
blixard: invalid condition: nothing has the key 'colour'...
[exit 1]
$ blixard set web memory=2G disk=+5G tags=prod,eu users=ann note='the shop'
blixard: warning: web needs a restart for memory=2G disk=6G
$ blixard show web | grep -E '^(mac|tags|users|note) ' | sort
mac bc:24:11:00:00:01
note the shop
tags eu,prod
users ann
$ echo 'cat /sys/class/net/eth0/address' | blixard shell web
bc:24:11:00:00:01
$ blixard logs web | grep -c 'Linux version'
1
$ blixard pause web > /dev/null; blixard cat vms/web/wait; blixard resume web > /dev/null; blixard cat vms/web/wait
paused
running
# A clone has the disk as it is now, and neither the MAC address nor the users.
$ blixard set web memory=128M 2> /dev/null; blixard exec web sh -c 'echo precious > /dev/vda; sync'
$ blixard clone web copy > /dev/null && blixard rename copy web2 && blixard start --ready web2 > /dev/null
$ blixard exec web2 head -n 1 /dev/vda; blixard show web2 | grep -c -e bc:24:11 -e ^users
precious
0
[exit 1]
$ blixard cat vms/web/wait; blixard ls vms/web/snapshots
running
list
$ blixard stop --tag test > /dev/null; blixard vms ls --json | jq -r '.[].state' | xargs
running stopped running
$ blixard vm revert --all name=a 2>&1 | head -n 1
error: unexpected argument '--all' found
$ blixard rm old
blixard: ...blixard delete old...
[exit 1]
$ blixard delete --tag test
blixard: ...need --yes
[exit 1]
$ echo n | script -qc 'blixard delete web2' /dev/null | grep -o 'web2 of.*G'
web2 of user root, with its disk of 6G
$ blixard delete old; blixard show old
blixard: ...not found...
[exit 1]
$ blixard export > lab.blx; blixard diff lab.blx; echo $?
0
$ sed -i '/name=web2/s/cpus=1/cpus=2/' lab.blx; blixard diff lab.blx | head -n 1; echo "${PIPESTATUS[0]}"
change vm web2: cpus 1 -> 2
1
$ blixard apply lab.blx
change vm web2: cpus 1 -> 2
...vm web2 needs a restart for cpus=2
$ blixard apply lab.blx
$ blixard kill --all > /dev/null; blixard node drain alpha; blixard node list | grep -c 'alpha .*drain'
blixard: warning: node alpha still has 2 of its VMs...
1
