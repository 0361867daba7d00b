$ . $REPOSITORY/tests/transcripts/cluster/names.bash; start_outside; start_pebble
$ echo set domain=apps.example acme=https://$OUTSIDE:14000/dir >ctl
$ blixard new vms image=tiny name=site http=80 host=shop.example >/dev/null; blixard new vms image=tiny name=brief http=80 expires=1h >/dev/null

# Each name leads to another node, which answers its challenge. Every node then has all certificates.
$ for via in 1 2 3; do for name in site.apps.example shop.example admin.example:5680; do eventually get $name --cacert $SCRATCH/acme.pem; done; done; unset via
$ awk '{ print $1, $2 }' certificates; served brief.apps.example 2 issuer; served beta:5680 2 issuer
name issuer
*.apps.example cluster
admin.example acme
shop.example acme
site.apps.example acme
issuer=...blixard authority...
issuer=...blixard authority...
