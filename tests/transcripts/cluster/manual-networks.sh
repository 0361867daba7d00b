# The tasks of docs/networks/networking.md. Busybox serves the page in the place of nginx.
$ . $REPOSITORY/tests/transcripts/cluster/outside.bash; copy_program /usr/bin/getent $SCRATCH/bin; export no_proxy='*'
$ image nginx "cp -r $SCRATCH/bin .; echo hello >index.html" '"Cmd": ["sh", "-c", "httpd -p 81; httpd -f"]'
$ here='s/launch debian/launch tiny/; s/launch [a-z]* [a-z]*/& memory=160M/'
$ here+='; s/^curl/& -s --retry 60 --retry-all-errors --retry-delay 1/'
$ follow networks/networking.md#publish-a-port 1; tail -n 1 $SCRATCH/output
hello
$ follow networks/networking.md#publish-a-port 2; grep -o 'publish=[^ ]*' vms/web/spec | xargs
publish=8080:80 publish=127.0.0.1:2222:22 publish=5353:53/udp
$ launch db; follow networks/networking.md#reach-another-vm-by-name; grep -c "^$(value vms/db ip) " $SCRATCH/output
1
$ serves() { curl -fsm 2 $(value vms/web ip):$1; }; serves 81
hello
$ follow networks/networking.md#close-a-vms-ports; eventually fails serves 81; eventually serves 80
$ reaches() { guest $1 "ping -c 1 -W 2 $2" >/dev/null; }; reaches web db.blixard
$ follow networks/networking.md#limit-outgoing-traffic; eventually fails reaches web db.blixard
$ guest web 'getent hosts db.blixard' | wc -l; eventually serves 80
1

# The last command would remove what the others have done.
$ blixard pool create storage network=10.65.0.0/24 >/dev/null
$ here='/remove-nic/d' follow networks/networking.md#add-a-network-card; eventually reaches db 10.65.0.1
$ grep -c bandwidth=10M vms/db/spec
1
$ here='/remove-nic/!d' follow networks/networking.md#add-a-network-card; guest db 'ls /sys/class/net' | xargs
eth0 lo
$ blixard kill db >/dev/null; follow networks/networking.md#create-a-pool; value vms/app ip; value vms/db ip
10.66...
10.66...
$ reaches_node() { guest app 'nc -w 2 10.98.0.1 5640 </dev/null' &>/dev/null; }; reaches_node
$ follow networks/networking.md#isolate-a-pool; eventually fails reaches_node; value ipam/lan isolate-pools
yes

# The host is the LAN's gateway.
$ blixard delete web --force >/dev/null; ip link add br0 up type bridge; ip address add 192.168.1.1/24 dev br0
$ follow networks/networking.md#put-guests-on-the-lan; value vms/web ip; eventually reaches web 192.168.1.1
192.168.1.2...
$ clean_up
