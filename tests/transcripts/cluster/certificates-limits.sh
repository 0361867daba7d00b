# Pebble 2.4 checks external accounts itself. Rate limits and ARI come from a stand-in before it.
$ . $REPOSITORY/tests/transcripts/cluster/names.bash; start_outside; start_proxy; ip address add 10.98.0.2/24 dev eth0
$ KEY=c2VzYW1lLXNlc2FtZS1zZXNhbWUtc2VzYW1lLXNlc2FtZQ; start_pebble 7776000 '{"externalAccountBindingRequired": true, "externalAccountMACKeys": {"kid-1": "'$KEY'"}}'
$ in_outside env -C $SCRATCH python3 $REPOSITORY/tests/fixtures/outside/acme_front.py; eventually curl -f --cacert $SCRATCH/roots.pem https://$OUTSIDE:14001/dir
$ orders() { awk '$1 == "order" { print $2 }' $SCRATCH/acme.log | uniq | xargs; : >$SCRATCH/acme.log; }
$ next_order() { date +%s -d $(awk -v name=$1 '$1 == name { print $5 }' certificates); }

# The CA requires an external account, and is reached through the proxy.
$ echo set proxy=http://$OUTSIDE:3128 acme=https://$OUTSIDE:14001/dir >ctl; eventually grep '^admin.example .* failing .*set acme-eab=' certificates; sort -u $SCRATCH/proxy.log
10.98.0.100:14001
$ for bad in acme-eab=$KEY acme-eab=kid-1:eab acme-budget=1; do fails blixard write ctl "set $bad"; done
... give KEY_ID:SECRET, ...
... secret 'eab' was not found: ...
... the minimum is 2
$ echo 'not base64' | blixard secret set eab 2>/dev/null; echo set acme-eab=kid-1:eab >ctl; eventually grep '^admin.example .* failing .*in base64url' certificates
$ echo $KEY | blixard secret set eab 2>/dev/null; echo set acme-eab=kid-1:eab >ctl; eventually grep '^admin.example .* failing .*set acme-email=' certificates
$ contacts() { awk '$1 == "contact" { print $2 }' $SCRATCH/acme.log | uniq; }
$ echo set acme-email=first@example.org >ctl; eventually is_issued admin.example; contacts; orders; ! grep $KEY log status
mailto:first@example.org
admin.example

# Public names come first, and private ones get half of the budget. The account needs the binding no more, and gets a new contact.
$ echo set acme-email=second@example.org >ctl; echo used | blixard secret set eab 2>/dev/null; blixard cluster key rotate >/dev/null
$ for vm in a b 'x public=yes'; do blixard new vms image=tiny http=80 name=$vm >/dev/null 2>&1; done; echo set domain=apps.example acme-budget=4 >ctl
$ eventually is_issued a.apps.example; blixard new vms image=tiny http=80 name=y public=yes >/dev/null; eventually is_issued y.apps.example; contacts; orders; grep '^b\.' certificates; served b.apps.example 1 issuer
mailto:second@example.org
x.apps.example a.apps.example y.apps.example
b.apps.example ... waiting ... its share of this week's acme-budget= is used up
issuer=...blixard authority...

# The next order waits for the end of a rate limit, also with a new leader.
$ echo 200000 >$SCRATCH/limit; before=$(date +%s); echo set acme-budget=0 >ctl; eventually grep '^b.apps.example .* failing .*too many certificates' certificates
$ lab stop alpha; lab start alpha; test $(next_order b.apps.example) -ge $((before + 200000)); rm $SCRATCH/limit; orders
b.apps.example

# The CA's window replaces two thirds of the life.
$ suggest() { lab stop alpha; jq -n "{suggestedWindow: {start: $1 | todate, end: ($1 + 1) | todate}}" >$SCRATCH/window; lab start alpha; }
$ is_due_at() { [ $(next_order $1) = $2 ]; }; suggest $((before + 86400)); for name in admin a.apps x.apps y.apps; do eventually is_due_at $name.example $((before + 86400)); done

# A window in the past brings one renewal, which names the certificate that it replaces.
$ old=$(served x.apps.example 1 serial); is_renewed() { new=$(served x.apps.example 1 serial) && [ $new != $old ]; }; : >$SCRATCH/acme.log; suggest $((before - 86400)); eventually is_renewed
$ id=$(awk '$2 == "x.apps.example" { print $3 }' $SCRATCH/acme.log | uniq); grep -c "^asked $id$" $SCRATCH/acme.log; test $(next_order x.apps.example) -gt $((before + 86400))
1
$ [[ $(printf %s== ${id#*.} | basenc -d --base64url 2>/dev/null | xxd -p -u) == *${old#*=} ]]
