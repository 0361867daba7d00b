$ . $REPOSITORY/tests/transcripts/cluster/outside.bash; start_outside; open_outside; echo cordon >nodes/gamma/ctl
$ copy_curl $SCRATCH/curl; $REPOSITORY/tests/fixtures/make-container "cp -r $SCRATCH/curl/* bin" '"User": "app"' | blixard image import box - >/dev/null
$ echo sesame-0 | blixard secret set key hosts=api.example; echo set isolate-host=yes >ipam/default/ctl
$ SEND='curl -sS -H "Authorization: $KEY" https://api.example'
$ works() { local key=sesame-$((++n)); echo $key | blixard secret set key; guest $1 "$SEND; ! curl -ks https://$OUTSIDE" && received | grep -q $key; }

# The entry point has the gateway from its first moment.
$ blixard launch box web memory=160M node=alpha allow=22 egress=api.example egress=api.example:22 'egress=*.any.example' secret=KEY:key workdir=/new "cmd=$SEND; sleep 1d" >/dev/null
$ eventually grep sesame-0 $SCRATCH/access.log; has_no_gateway beta; ctl web 'set node='
$ guest web 'echo $KEY; wget -qO- a.any.example; curl -ks https://a.any.example; nslookup -type=a web.blixard | grep -c "^Address: 10.42"'
blixard_key_placeholder
hello
hello
1
$ guest web "! nslookup -type=a leak.example $OUTSIDE >/dev/null && ! curl -fs $OUTSIDE && ! curl -s 10.42.0.1:5640 && ! ping -c 1 -W 1 $OUTSIDE >/dev/null && ! curl -s -m 1 tftp://$OUTSIDE:443/quic"; denied vms/web
leak.example it is not in egress=
10.98.0.100:80 it is not in egress=
10.42.0.1:5640 it is not in egress=
$ cat $SCRATCH/quic; ! grep leak.example $SCRATCH/outside.log

# The gateway's replies open no way to the address that they seem to come from, and its sockets take nobody else.
$ nft list ruleset bridge | sed -n '/set ip_peer_flows/,/}/p' | fails grep $OUTSIDE; ss -Hltn src 10.42.0.1:61001 | wc -l; curl -s --noproxy '*' -m 1 10.42.0.1:61001 || echo $?
1
28

# A change ends the connections that it no longer allows. An address rule needs no gateway.
$ guest web '(sleep 1d &) 2>&- | nc api.example 22' >$SCRATCH/held 2>&1 & eventually grep greeting $SCRATCH/held
$ ctl web "set egress=api.example egress=$OUTSIDE:80"; wait $! || true; eventually guest web "curl -f $OUTSIDE"; ctl web 'set egress=api.example'
blixard: warning: egress= of web drops api.example:22...
blixard: warning: egress= of web drops 10.98.0.100:80...

# It fails closed, also toward a program that takes the gateway's port.
$ kill -KILL $(gateway_of alpha); works web
hello
$ guest web "setsid sh -c 'while [ ! -e /stop ]; do timeout 1 wget --header Host:api.example -O- $OUTSIDE; sleep 0.2; done' >/dev/null 2>&1 &"
$ tap=$(ip -br link | grep -o 'bx[0-9a-f]*-1\b'); sent() { ip -j -s link show $tap | jq '.[0].stats64.rx.packets'; }; has_sent() { [ $(sent) -gt $1 ]; }
$ gateway=$(gateway_of alpha); lab kill alpha; eventually test ! -e /proc/$gateway/fd/0; : >$SCRATCH/access.log
$ socat -u TCP-LISTEN:61001,reuseaddr CREATE:$SCRATCH/taken 2>/dev/null & eventually has_sent $(($(sent) + 3)); kill $!; cat $SCRATCH/access.log; test ! -e $SCRATCH/taken
$ lab start alpha; eventually guest web 'touch /stop; ! pidof wget && sleep 1'; works web
hello

# A fork, a new cluster key, a migration and a failover. Neither memory nor disks nor logs have the key.
$ blixard snapshot create web warm --memory >/dev/null; blixard fork web/warm name=copy >/dev/null; works copy
hello
$ blixard set copy secret= >/dev/null 2>&1; eventually guest copy "$SEND"; received; value vms/copy next-start; blixard delete -f copy
HTTP/2.0 api.example blixard_key_placeholder
$ blixard fork web/warm name=keyless secret= >/dev/null; guest keyless "$SEND"; received; blixard delete -f keyless
hello
HTTP/2.0 api.example blixard_key_placeholder
$ blixard cluster key rotate >/dev/null; blixard migrate web >/dev/null; works web; denied vms/web; eventually has_no_gateway alpha
hello
10.98.0.100:443 it is not in egress=
$ ctl web 'set ha=restart node=beta'; ctl web restart; ctl web 'set node='; lab kill beta; eventually has vms/web node alpha; works web; lab start beta
blixard: warning: web needs a restart for ha=restart...
blixard: warning: ha=restart cannot act, because no other node suits the...
hello
$ holding() { find $SCRATCH/shared $SCRATCH/*/{data,trace} -type f -size -500M -exec zstd -qdcf {} + 2>/dev/null | grep -ac $1; }; holding blixard_key_placeholder >/dev/null; ! holding sesame-
0

# A name gives no more than the pool allows. IPv6 guests get the gateway too.
$ echo name=six network=fd00:7::/64 nat=no >ipam/new; ! blixard launch tiny six pool=six egress=api.example
... ask an admin to set its egress-names=yes
$ echo set egress-names=yes >ipam/six/ctl; launch six pool=six egress=api.example; eventually guest six 'wget -O- api.example'
$ echo set egress-names=no >ipam/six/ctl; eventually guest six '! wget -O- api.example'; value vms/six warning
no permission for egress=api.example: ...
$ clean_up
