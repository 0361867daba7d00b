$ . $REPOSITORY/tests/transcripts/cluster/outside.bash; start_outside; add_packages; has_no_gateway alpha
$ echo sesame-0123456789 | blixard secret set key hosts=api.example,wrong.example,api.example:8443; value secrets/key hosts
api.example,wrong.example,api.example:8443
$ run() { job=jobs/$(blixard new jobs "cmd=$1" in=none timeout=3m "${@:2}"); cat $job/out $job/err; cat $job/wait >/dev/null; }
$ all=(egress=api.example egress=api.example:22 egress=api.example:8443 egress=wrong.example 'egress=*.any.example' secret=KEY:key)

# Bad input.
$ for bad in egress=https://pypi.org 'egress=*' egress=10.0.0.1 secret=KEY:key 'egress=a.example network=yes'; do fails blixard run true $bad; done
... give a name such as pypi.org, not a URL or a network
... invalid host '*': expected one full name ...
... invalid host '10.0.0.1': ...
... none of its hosts is in egress=; add egress=api.example
... network=yes allows everything; give only one of them
$ fails blixard write secrets/key/ctl 'set hosts='
... its guests would get the value; ...

# A private address needs an admin.
$ run 'curl -sS api.example' egress=api.example; open_outside
blixard: api.example:80: it leads to a private address, ...

# The key reaches its own host. Another host's TLS is not opened.
$ run 'echo $KEY; curl -sSO api.example/clients.sh; sh clients.sh api.example; sh clients.sh a.any.example' "${all[@]}" | xargs
blixard_key_placeholder hello hello-1.dist-info cloned hello echoed hello hello-1.dist-info cloned hello echoed
$ grep -v ' -$' $SCRATCH/access.log | cut -d ' ' -f 2- | uniq
api.example Bearer sesame-0123456789
api.example Basic cGlwOnNlc2FtZS0wMTIzNDU2Nzg5
api.example git sesame-0123456789
api.example node sesame-0123456789
a.any.example Bearer blixard_key_placeholder
a.any.example Basic cGlwOmJsaXhhcmRfa2V5X3BsYWNlaG9sZGVy
a.any.example git blixard_key_placeholder
a.any.example node blixard_key_placeholder
$ for url in https://api.example https://api.example:8443 http://api.example; do run "curl -sS -w '%header{x-echo}' -H \"Authorization: \$KEY\" $url" "${all[@]}" | xargs; received; done
hello blixard_key_placeholder
HTTP/2.0 api.example sesame-0123456789
hello blixard_key_placeholder
HTTP/1.1 api.example sesame-0123456789
hello blixard_key_placeholder
HTTP/1.1 api.example blixard_key_placeholder
$ run 'openssl x509 -noout -ext nameConstraints </etc/ssl/certs/ca-certificates.crt | xargs; echo ping | socat -t 60 - TCP:api.example:22; printf "GET / HTTP/1.0\r\nHost: api.example\r\n\r\n" | socat -t 60 - TCP:api.example:80 | tail -n 1' "${all[@]}"
... Permitted: DNS:api.example DNS:wrong.example DNS:api.example Excluded: IP:0.0.0.0/0.0.0.0 ...
greeting
ping
hello
$ head -c 30000000 /dev/urandom >$SCRATCH/www/big; run 'for url in http://api https://api https://a.any; do curl -sS $url.example/big | md5sum; done' "${all[@]}" | uniq | cmp - <(md5sum <$SCRATCH/www/big)

# Nothing else gets out.
$ ip address add 10.98.0.51/24 dev eth0; : >$SCRATCH/access.log
$ run 'c() { curl -fsk -H "Authorization: $KEY" "$@" && echo reached "$@"; }; c 10.98.0.100; c https://10.98.0.100; c 10.98.0.100:99; c api.example:99; c leak.example; c -H Host:other.example api.example; c --resolve other.example:443:10.98.0.100 https://other.example; c -H Host:a.any.example https://api.example; c https://wrong.example; for name in node alias loop link; do c $name.any.example; done; for host in api.example 10.98.0.100; do echo quic | socat -u - UDP:$host:443; done' "${all[@]}"; denied $job
10.98.0.100:80 it is not in egress=
10.98.0.100:443 it is not in egress=
10.98.0.100:99 it is not in egress=
api.example:99 it is not in egress=
leak.example it is not in egress=
other.example:80 it is not in egress=
other.example:443 it is not in egress=
a.any.example:443 its Host differs from the TLS name api.example
wrong.example:443 the node cannot verify it: invalid peer certificate: ...
node.any.example:80 it leads to an address of this cluster
alias.any.example:80 it leads to an address of this cluster
loop.any.example:80 it leads to a loopback or link-local address
link.any.example:80 it leads to a loopback or link-local address
$ cat $SCRATCH/{access.log,quic}; ! grep leak.example $SCRATCH/outside.log

# In a VM, as the image's user. Only network=yes leads to the host's loopback.
$ copy_curl $SCRATCH/curl; $REPOSITORY/tests/fixtures/make-container "cp -r $SCRATCH/curl/* bin" '"User": "app"' | blixard image import box - >/dev/null
$ socat TCP-LISTEN:7000,bind=127.0.0.1,fork 'EXEC:echo loopback' 2>/dev/null & run 'nc 10.0.2.2 7000' image=box network=yes
loopback
$ run 'curl -sS -H "Authorization: $KEY" https://api.example; curl -sS https://a.any.example; nc -w 2 10.0.2.2 7000 2>/dev/null' image=box "${all[@]}"; kill $!; cat $SCRATCH/access.log
hello
hello
HTTP/2.0 api.example sesame-0123456789
HTTP/2.0 a.any.example -

# A running job gets a new value, and outlasts its gateway and its daemon.
$ blixard run 'while sleep 0.2; do curl -s -H "Authorization: $KEY" https://api.example; done' "${all[@]}" >$SCRATCH/id
$ arrives() { echo $1 | blixard secret set key; eventually grep $1 $SCRATCH/access.log; }; arrives sesame-2
$ ps -o uid= $(gateway_of alpha); kill -KILL $(gateway_of alpha); arrives sesame-3
1999999998
$ lab kill alpha; lab start alpha; arrives sesame-4

# One guest's idle connections do not hold up another.
$ blixard run "python3 -c 'import socket, time; all = [socket.create_connection((\"api.example\", 80)) for _ in range(600)]; print(len(all), flush=True); time.sleep(999)'" egress=api.example >>$SCRATCH/id
$ head -n 1 jobs/$(tail -n 1 $SCRATCH/id)/out; arrives sesame-5; blixard cancel $(cat $SCRATCH/id) >/dev/null
600
$ eventually has_no_gateway alpha; ! grep -rl -D skip sesame- $SCRATCH/alpha/{data,trace}
