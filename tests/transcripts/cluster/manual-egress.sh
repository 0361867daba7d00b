# The tasks of docs/networks/egress.md. Every host is a name of outside.bash.
$ . $REPOSITORY/tests/transcripts/cluster/outside.bash; start_outside; open_outside; copy_curl $SCRATCH/bin
$ image python "cp -r $SCRATCH/bin ." '"Cmd": ["sleep", "1d"]'
$ mkdir $SCRATCH/home; echo sesame-4711 >$SCRATCH/home/token
$ here='s/\.org\b/.any.example/g; s/github\.com/any.example/g; s/maps\.example/maps.any.example/'
$ here+='; s/pythonhosted.//; s/telegram.//; s/launch python agent/& memory=160M/'
$ here+='; s/pip install requests/curl -sS pypi.any.example files.any.example/'
$ follow networks/egress.md#allow-only-some-hosts; grep -c hello $SCRATCH/output
2
$ guest agent 'curl -sS api.any.example; ! curl -s other.example'
hello
$ follow networks/egress.md#see-what-was-blocked; cat $SCRATCH/output
destination ...
other.example ... it is not in egress=

$ blixard rename agent app >/dev/null; launch db
$ guest db 'setsid nc -ll -p 5432 -e echo rows </dev/null >/dev/null 2>&1 &'
$ query() { guest app 'nc -w 2 db.blixard 5432 </dev/null' 2>&1 | grep rows; }; fails query
$ eventually grep db.blixard:5432 vms/app/denied; follow networks/egress.md#allow-another-vm; eventually query
$ grep -v ^other $SCRATCH/output
destination      count  first ... last ... reason
db.blixard:5432  ... it is not in egress=
# The name resolves without the daemon, and the next daemon gets the guest's port again.
$ guest app 'setsid nc -ll -p 7 -e nc db.blixard 5432 </dev/null >/dev/null 2>&1 &'; address=$(value vms/app ip)
$ relayed() { timeout 60 socat -u TCP:$address:7 - | grep rows; }; ports() { ss -Hlun 'sport >= 61000' | awk '{ print $4 }'; }
$ eventually relayed; before=$(ports); lab stop alpha; relayed; lab start alpha; eventually query; test "$(ports)" = "$before"
rows
$ blixard delete app db --force >/dev/null

$ follow networks/egress.md#let-a-guest-use-a-key-that-it-cannot-read
$ guest agent 'echo $GH_TOKEN; curl -sS -H "Authorization: $GH_TOKEN" https://api.any.example'; received
blixard_gh_placeholder
hello
HTTP/2.0 api.any.example sesame-4711
$ follow networks/egress.md#put-a-key-into-a-url
$ fetch() { blixard run "curl -sS $1" 'egress=*.any.example' -f "${@:2}"; }
$ fetch 'https://maps.any.example/?key=$A https://api.any.example/bot$B/getMe' secret=A:maps secret=B:bot
hello
bot
$ tail -n 2 $SCRATCH/urls.log
/?key=sesame-4711
/botsesame-4711/getMe

$ rules=$(documented networks/egress.md#allow-a-service-that-uses-srv-records | sed 's/example.net/any.example/g')
$ blixard set agent $rules &>/dev/null
$ eventually guest agent 'nslookup -type=srv _mongodb._tcp.db.any.example | grep shard'
$ start_proxy; here=s/proxy.example/$OUTSIDE/ follow networks/egress.md#send-the-traffic-through-a-proxy
$ fetch api.any.example; blixard run 'curl -sS www.corp.example' egress=www.corp.example -f; cat $SCRATCH/proxy.log
hello
hello
10.98.0.100:80
$ clean_up
