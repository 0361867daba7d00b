# The tasks of docs/networks/names.md. Busybox serves the page in the place of nginx, and Pebble is the CA.
$ . $REPOSITORY/tests/transcripts/cluster/names.bash; start_outside
$ export HMAC_KEY=c2VzYW1lLXNlc2FtZS1zZXNhbWUtc2VzYW1lLXNlc2FtZQ
$ start_pebble 7776000 '{"externalAccountMACKeys": {"KEY_ID": "'$HMAC_KEY'"}}'
# The DNS server has these addresses for apps.example and shop.example.
$ for host in 2 3; do ip address add 10.98.0.$host/24 dev eth0; done
$ here="/docker:/d; s/nginx site/& memory=160M/; s|/var/lib/blixard|$SCRATCH/alpha/data|"
$ here+="; s|acme=[^ ]*|acme=https://$OUTSIDE:14000/dir|; s/example\.org/org.example/g"
$ here+='; s/^curl/& -sS --connect-to ::10.98.0.1:/'

$ sed -i '/^\[ingress\]/,$d' $SCRATCH/config.toml
$ documented networks/names.md#set-up-names-for-the-cluster 1 >>$SCRATCH/config.toml; lab stop alpha; lab start alpha
$ follow networks/names.md#set-up-names-for-the-cluster 2; eventually is_issued '..apps.example'
$ image nginx 'echo hello >index.html' '"Cmd": ["busybox", "httpd", "-f"]'; blixard user create ann &>/dev/null
$ follow networks/names.md#start-the-service 1; grep -o 'https://.*' $SCRATCH/output
https://site.apps.example
$ follow networks/names.md#start-the-service 2; tail -n 1 $SCRATCH/output; get site.apps.example
hello
This name is private. ...
$ follow networks/names.md#see-recent-requests; cat $SCRATCH/output
...Z alpha 10.98.0.1 ann GET site.apps.example/ 200 ...ms
...
$ blixard rename site api >/dev/null; follow networks/names.md#allow-calls-from-another-origin
$ preflight() { get api.apps.example -i -X OPTIONS -H "Origin: $1" -H 'Access-Control-Request-Method: GET'; }
$ allows() { preflight $1 | grep -i "^access-control-allow-origin: $1"; }
$ eventually allows http://localhost:5173; fails allows https://other.example; blixard rename api site >/dev/null
$ follow networks/names.md#give-a-vm-its-names
$ for name in site.apps.example www.org.example 80-1.apps.example; do eventually get $name -f; done

$ follow networks/names.md#make-it-public; eventually get shop.example -f --cacert $SCRATCH/acme.pem
$ eventually get site.apps.example -f --cacert $SCRATCH/acme.pem
$ follow networks/names.md#get-certificates-that-browsers-trust; grep ^shop $SCRATCH/output
shop.example ... acme ... issued ...
$ follow networks/names.md#use-another-ca-or-change-the-acme-settings; value . acme-email
ops@org.example
$ blixard set site host+=www.shop.example
$ eventually get www.shop.example -f --cacert $SCRATCH/acme.pem
$ clean_up
