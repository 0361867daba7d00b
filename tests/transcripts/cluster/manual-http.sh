# The tasks of docs/interfaces/http.md and docs/interfaces/dashboard.md.
$ export no_proxy='*' HOME=$SCRATCH/home; mkdir $HOME; output() { cat $SCRATCH/output; }
# serve_as_in SECTION: restarts the node with the flag that the section gives to `blixard serve`.
$ serve_as_in() { lab stop alpha; lab start alpha $(documented $1 | grep -o -e '--http [^ ]*'); }
# fenced LANGUAGE: prints the page's code in that language.
$ fenced() { sed -n "/^\`\`\`$1/,/^\`\`\`\$/p" $REPOSITORY/docs/interfaces/http.md | grep -v '^```'; }
$ here='/blixard serve/d; s/^curl/& -sSf/'; serve_as_in interfaces/http.md#turn-http-on
$ follow interfaces/http.md#turn-http-on; grep -c '^quorum ' $SCRATCH/output; curl -fso /dev/null 127.0.0.1:5680/healthz
1
# A token's id is random.
$ here+='; s/3f9a1c0b77de/$(blixard token list | grep laptop | grep -oE "[0-9a-f]{12}")/'
$ follow interfaces/http.md#issue-and-revoke-tokens; grep -c laptop $SCRATCH/output
1
$ blixard token list | fails grep laptop
# The stream of events has no end, so curl times out.
$ export token=$(blixard token issue ann 2>/dev/null); here+='; s/api events -N/& -m 1 || [ $? = 28 ]/'
$ follow interfaces/http.md#read-and-write-the-tree; head -n 3 $SCRATCH/output; cat vms/web/state jobs/1/wait
1
done
1
running
succeeded
$ follow interfaces/dashboard.md#the-dashboard; grep -o 'http://127.0.0.1:5680/' $SCRATCH/output; clean_up
http://127.0.0.1:5680/

$ here="/blixard serve/d; s/^ssh root@alpha //; s|/var/lib/blixard|$SCRATCH/alpha/data|"
$ here+='; s/^curl/& -sSf --connect-to ::10.98.0.1:/'; serve_as_in interfaces/http.md#serve-other-hosts-with-tls
$ follow interfaces/http.md#serve-other-hosts-with-tls; grep -c '^quorum ' $SCRATCH/output
1

# The files of interfaces/http.md#run-behind-a-reverse-proxy, with a certificate for nginx.
$ fenced toml >$SCRATCH/proxied.toml; lab stop alpha; lab start alpha --config=$SCRATCH/proxied.toml
$ . $REPOSITORY/tests/transcripts/cluster/outside.bash; make_certificates 2>/dev/null
$ server="listen 127.0.0.1:443 ssl; ssl_certificate server.pem; ssl_certificate_key server.key; access_log off;"
$ echo "events {} http { server { $server $(fenced nginx) } }" >$SCRATCH/nginx.conf
$ nginx -p $SCRATCH -c nginx.conf -e stderr -g 'daemon off; master_process off; pid nginx.pid;' >/dev/null &
$ proxied() { curl -fks --connect-to ::127.0.0.1: -u ":$token" https://admin.example.org/$1 "${@:2}"; }
$ eventually proxied tree/status; blixard dashboard 2>/dev/null
https://admin.example.org:443/#login=...
$ upgrade=(-H Connection:Upgrade -H Upgrade:websocket -H Sec-WebSocket-Version:13)
$ upgrade+=(-H Sec-WebSocket-Key:dGhlIHNhbXBsZSBub25jZQ== -H Origin:https://admin.example.org)
$ proxied 'socket/me?mode=r' -i -m 5 "${upgrade[@]}" | grep -ao '101 Switching Protocols'; kill $!
101 Switching Protocols
