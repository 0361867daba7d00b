# Continues certificates.sh.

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
