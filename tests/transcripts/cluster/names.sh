$ . $REPOSITORY/tests/transcripts/cluster/names.bash; start_outside; import_web; echo cordon >nodes/alpha/ctl
$ fails blixard write ctl 'set domain=*.apps.example'; fails blixard write ctl 'set domain=example'; echo set domain=apps.example >ctl
... give a DNS name in ASCII, such as apps.example, ...
... guests' pages would share it with the dashboard admin.example; choose another
$ for user in ann bob; do as $user list >/dev/null; declare -x "${user^^}=$(blixard token issue $user 2>/dev/null)"; done; ann=(-H "Authorization: Bearer $ANN")
$ blixard launch web site memory=160M node=gamma ha=restart http=81,80,82,83 users=ann egress=none allow=22 check-grace=0s >/dev/null; eventually is_issued '..apps.example'
blixard: warning: ha=restart cannot act, because no other node suits the...
site is ready at https://site.apps.example

# Every node serves every listed port, to those who may use the VM.
$ for via in 1 2 3; do get 80-1.apps.example "${ann[@]}" -w '%{http_version} '; get 82-1.apps.example -u ":$ANN" --http1.1; done | xargs; unset via
hello 2 hello hello 2 hello hello 2 hello
$ get site.apps.example -H 'X-Blixard-User: ann'; get site.apps.example -u ":$BOB"; for name in 22-1 83-1; do get $name.apps.example "${ann[@]}"; done
This name is private. ...
User 'bob' may not use this VM.
No VM has this name.
The server in the VM does not answer.
$ get site.apps.example -H "Blixard-Token: $ANN" -H 'Authorization: own' -H 'X_Blixard_User: root' -H 'X-Forwarded-For: 192.0.2.1'
Authorization: own; X-Forwarded-For: 10.98.0.1; X-Forwarded-Host: site.apps.example; X-Forwarded-Proto: https; X-Blixard-User: ann;...
$ curl -s -H Host:site.apps.example 10.98.0.2/a?b; get site.apps.example -H Host:80-1.apps.example "${ann[@]}"; get site.apps.example -H Host:80-1.apps.example
See https://site.apps.example/a?b
hello
This name is private. ...

# A check reaches a server on the loopback only on a port that visitors can reach.
$ blixard set site check=http:82/ check=tcp:82 check-every=1s check-rise=1 check-fall=1; eventually has vms/site health healthy
$ change() { blixard set site "$@" 2>/dev/null; }; change http-=82; eventually grep 'reason http:82/: connection refused' vms/site/health
$ change http=81,80,82,83 check=tcp:83; eventually grep 'reason tcp:83: connection refused' vms/site/health; change check=
