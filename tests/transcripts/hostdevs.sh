# Hostdevs on a simulated node, which reports no devices.
$ exec 2>&1; node=$(blixard node list | awk 'NR == 2 { print $1 }')
$ blixard node hostdevs "$node"
bus  address  id  group  driver  hostdev  vm  serial  description
$ blixard user create ann role=operator; blixard hostdev create zigbee node="$node" usb=10C4:EA60 users=ann
blixard: ann has no credential yet...
$ blixard hostdev create nas node="$node" pci=01:00.0
blixard: ...pci=0000:01:00.0 was not found...
[exit 1]
$ blixard hostdev create stick node="$node" usb=10c4
blixard: ...give VENDOR:PRODUCT...
[exit 1]
$ blixard launch tiny home memory=64M disk=1M > /dev/null; blixard set home hostdev+=zigbee; grep ^hostdev vms/home/status
hostdevs zigbee
$ blixard hostdev show zigbee
name zigbee
bus usb
users ann
vms 1
device ... usb=10c4:ea60 held by vms/1
$ blixard new vms name=rival image=tiny memory=64M hostdev=zigbee > /dev/null; blixard start rival
blixard: ...hostdev zigbee on ... is held by vm home...
[exit 1]
$ blixard snapshot create home warm --memory
blixard: ...it has hostdev zigbee...
[exit 1]
$ blixard snapshot create home before
...a disk that hostdev zigbee gives to home is not in the snapshot
before
$ blixard backup create rival "$SCRATCH/backups" > /dev/null
...a disk that hostdev zigbee gives to rival is not in the backup
...VM rival has no disk...
$ blixard backup restore "$SCRATCH/backups" --name copy > /dev/null; grep -c hostdev vms/copy/spec
...hostdev=zigbee is left out...
...restored rival...
0
[exit 1]
$ blixard node drain "$node"; blixard node undrain "$node"
...home has a hostdev and cannot migrate live, so it stays on ...
...still has 1 of its VMs...
$ blixard hostdev remove zigbee node="$node"
blixard: ...vm home holds it...
[exit 1]
$ blixard set home hostdev-=zigbee; blixard start rival > /dev/null; blixard kill rival > /dev/null
$ blixard hostdev add zigbee node="$node" port=1-2.3 'serial=A 1'; blixard export zigbee
hostdev name=zigbee node=... port=1-2.3 serial=A_1 users=ann
# A spec file creates the hostdev before the VM, and prunes it after the VM.
$ printf '%s\n' 'set name=lab' 'vm name=tv image=tiny hostdev=tuner' "hostdev name=tuner device=$node,port=2-1" | blixard apply -
create hostdev tuner
create vm tv
$ blixard export | blixard diff - | grep -v '^#'
[exit 1]
$ printf '%s\n' 'set name=lab' | blixard apply --prune --yes - | grep ^delete
delete vm tv of user root
delete hostdev tuner
$ blixard hostdev delete zigbee
blixard: ...vm rival has it...
[exit 1]
$ blixard set rival hostdev=; blixard hostdev delete zigbee; blixard hostdev list
name  bus  nodes  users  vms
