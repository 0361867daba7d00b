$ . $REPOSITORY/tests/transcripts/cluster/names.bash; start_outside; open_outside; import_web; echo set domain=apps.example >ctl
$ as ann list >/dev/null; token=$(blixard token issue ann 2>/dev/null); ann=(-H "Authorization: Bearer $token")
$ blixard launch web site memory=160M node=beta ha=restart http=80,81 users=ann egress=api.example:22 >/dev/null; eventually is_issued '..apps.example'; eventually get site.apps.example "${ann[@]}" -f
site is ready at https://site.apps.example

# A private websocket, a stream from the guest to the outside, and a load through every node.
$ mkfifo $SCRATCH/frames; exec 7<>$SCRATCH/frames; socat - OPENSSL:10.98.0.2:443,snihost=81-1.apps.example,verify=0 <$SCRATCH/frames >$SCRATCH/websocket 2>&1 7>&- & websocket=$!
$ printf 'GET / HTTP/1.1\r\nHost: 81-1.apps.example\r\nBlixard-Token: %s\r\nConnection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: a\r\n\r\n' $token >&7; eventually grep -a ' 101 ' $SCRATCH/websocket
$ guest site "setsid sh -c 'while sleep 1; do echo tick; done | nc api.example 22 >/ticks' >/dev/null 2>&1 &"; eventually guest site 'grep tick /ticks'
$ load() { until [ -e $SCRATCH/enough ]; do get 'site.apps.example/?[1-5]' "${ann[@]}" -m 100 "$@"; sleep 0.2; done 2>&1 | sort -u; }
$ loads=(); for node in 1 2 3; do for version in 1.1 2; do via=$node load --http$version >$SCRATCH/load-$node-$version & loads+=($!); done; done

# The nodes restart one after another, and the VM's node takes longer than its lease.
$ restart() { echo extend-lease >$SCRATCH/$1/n/nodes/$1/ctl; cd /; lab stop $1; sleep $2; lab start $1; cd $SCRATCH/alpha/n; eventually has nodes/$1 state up; }
$ restart alpha 0; restart beta 20; restart gamma 0; touch $SCRATCH/enough; wait "${loads[@]}"; cat $SCRATCH/load-* | uniq -c | xargs; value vms/site generation
6 hello
1

# Both streams outlast the minute for which a gateway goes on alone, and a kill of the daemon.
$ sleep 60; lab kill beta; lab start beta; printf x >&7; eventually grep -a pong $SCRATCH/websocket
$ ticks=$(guest site 'wc -l </ticks'); eventually guest site "[ \$(wc -l </ticks) -gt $((ticks + 1)) ]"; value vms/site generation
1

# A lookup and a new connection of the guest wait for the next daemon.
$ guest site "setsid sh -c 'sleep 3; echo later | nc -w 60 api.example 22 >/later' >/dev/null 2>&1 &"; lab stop beta; sleep 4; lab start beta; eventually guest site 'grep greeting /later'

# The owner reads the requests that any node has taken.
$ via=3 get 'site.apps.example/missing?key=sesame' "${ann[@]}" >/dev/null; via=2 get site.apps.example/secret >/dev/null; cat $SCRATCH/{beta,gamma}/n/sync >/dev/null
$ grep -e missing -e secret vms/site/requests | cut -d ' ' -f 2,4-7,9-; grep 'requests_total{outcome="refused"}' $SCRATCH/beta/n/metrics
gamma ann GET site.apps.example/missing 404
beta - GET site.apps.example/secret 401 the request has no valid login or token
blixard_node_gateway_requests_total{outcome="refused"} 1

# The old gateway still follows the rules, and exits after its last stream.
$ gateways() { [ $(ls $SCRATCH/beta/data/gateways | wc -l) = $1 ]; }; eventually gateways 2; blixard set site users= 2>/dev/null; wait $websocket || true; gateways 2
$ blixard set site egress=other.example 2>/dev/null; eventually gateways 1

# If no daemon comes, the gateway ends a guest's outgoing stream.
$ has_stream() { nsenter -t $outside -n ss -Htn state established sport 22 | grep .; }; eventually fails has_stream
$ blixard set site egress=api.example:22 2>/dev/null; guest site "setsid sh -c 'until [ -s /open ]; do (sleep 1d &) | nc api.example 22 >/open; done' >/dev/null 2>&1 &"; eventually guest site 'grep greeting /open'
$ echo extend-lease for=3m >nodes/beta/ctl; lab stop beta; has_stream >/dev/null; eventually fails has_stream; lab start beta; clean_up
