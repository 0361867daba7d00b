# A node whose port is taken says so, and serves names once the port is free.
$ . $REPOSITORY/tests/transcripts/cluster/names.bash; eventually curl localhost; gateway=$(gateway_of alpha); cd /; lab stop alpha; kill $gateway; eventually test ! -e /proc/$gateway/fd/0
$ socat TCP-LISTEN:443,reuseaddr /dev/null & eventually sh -c 'ss -Hltn sport 443 | grep .'; lab start alpha; eventually grep 'gateway degraded' nodes/alpha/health; grep ^gateway nodes/alpha/health; curl -sS site.localhost
gateway degraded cannot listen on 0.0.0.0:443 for [ingress]: Address already in use ...
No VM has this name.
$ kill $!; curl -sS --retry 100 --retry-connrefused --retry-delay 1 site.localhost:443 2>/dev/null; eventually grep 'gateway healthy' nodes/alpha/health
No VM has this name.

# A client waits while the daemon is away, and the old gateway exits once a new one has taken over.
$ gateway=$(gateway_of alpha); cd /; lab kill alpha; curl -sS site.localhost >$SCRATCH/waited 2>&1 & eventually sh -c 'ss -Htn state established dport 80 | grep .'
$ lab start alpha; wait $!; cat $SCRATCH/waited; eventually test ! -e /proc/$gateway/fd/0
No VM has this name.
