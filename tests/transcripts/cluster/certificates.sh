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

# Another leader renews them.
$ old=$(served shop.example 3 serial); is_renewed() { new=$(served shop.example $1 serial) && [ $new != $old ]; }
$ leader=$(sed -n 's/^leader //p' status); lab kill $leader; lab start $leader; for node in 1 2 3; do eventually is_renewed $node; done

# A failure shows at once, and the last certificate stays.
$ blixard set site host=shop.example,elsewhere.example; eventually grep '^elsewhere.example .* failing .*443' certificates
$ blixard set site host-=elsewhere.example; echo set acme=https://$OUTSIDE:1/dir >ctl; eventually grep '^shop.example .* failing .*refused' certificates
$ eventually grep 'cannot be issued or renewed' nodes/beta/health; served shop.example 2 issuer; ! grep -r 'PRIVATE KEY' log certificates
issuer=...Pebble...
$ echo set acme= >ctl; eventually get shop.example

# The operator's wildcard comes first, and is read again when it changes.
$ sign wild first 'DNS:*.apps.example'; printf '%s\n' "certificate = '$SCRATCH/wild.pem'" "key = '$SCRATCH/wild.key'" >>$SCRATCH/config.toml
$ has_subject() { served site.apps.example 3 subject | grep $1; }; lab kill gamma; lab start gamma; eventually has_subject first; via=3 get shop.example
This name is private. ...
$ sign wild second 'DNS:*.apps.example'; eventually has_subject second
