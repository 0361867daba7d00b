# A guest routes between two pools.
$ for pool in left:71 right:72; do echo name=${pool%:*} network=10.${pool#*:}.0.0/24 anti-spoofing=no >ipam/new; done
$ launch router pool=left ip=10.71.0.9 node=alpha & launch a pool=left ip=10.71.0.5 node=alpha; wait
$ launch b pool=right ip=10.72.0.5 node=beta
$ reaches() { guest $1 "ping -c 1 -W 2 $2" >/dev/null; }
$ connects() { guest $1 "nc -w 2 $2 $3 </dev/null" 2>/dev/null || echo blocked; }
$ ctl router 'add-nic name=back pool=right ip=10.72.0.9'; guest router 'ip route | grep default'
default via 10.71.0.1 dev eth0...
$ guest a 'ip route add 10.72.0.0/24 via 10.71.0.9'; guest b 'ip route add 10.71.0.0/24 via 10.72.0.9'
$ reaches a 10.72.0.5 || echo no route
no route
$ guest router 'echo 1 >/proc/sys/net/ipv4/ip_forward'; eventually reaches a 10.72.0.5
$ ctl router 'set node='; ctl router 'migrate node=beta'; eventually reaches a 10.72.0.5

# egress= limits the connections that a guest opens, and not its replies.
$ for vm in a b; do guest $vm 'for p in 80 81; do setsid nc -ll -p $p -e echo hello </dev/null >/dev/null 2>&1 & done'; done
$ is_cut_off() { ! reaches a 10.72.0.5; }
$ ctl a 'set egress=10.72.0.0/24:80 egress=10.72.0.5:81/udp'; eventually is_cut_off
blixard: warning: egress= lists no name server...
$ connects a 10.72.0.5 80; connects a 10.72.0.5 81
hello
blocked
$ is_blocked() { [ "$(connects a 10.72.0.5 80)" = blocked ]; }
$ ctl a 'set egress=none'; eventually is_blocked; reaches a 10.71.0.1 || connects b 10.71.0.5 80
blixard: warning: egress= of a drops 10.72.0.0/24:80...
hello
$ ctl a 'set egress= nic-bandwidth=1M'; eventually reaches a 10.72.0.5; nft list ruleset | grep -c 'over 1 mbytes/second'
blixard: warning: this lifts egress= of a...
2

# The card comes back after a restart, and its address is released with it.
$ ctl router restart; eventually reaches b 10.72.0.9
$ ctl router 'remove-nic name=back'; guest router 'ls /sys/class/net'; value ipam/right used
eth0
lo
1
$ clean_up
