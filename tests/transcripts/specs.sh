# Spec files. $OTHER is a second, empty cluster with the same images.
$ exec 2>&1; cd "$SCRATCH"
$ line() { echo "$*" >> lab.blx; }
$ line set name=lab
$ line "vm name=web image=tiny memory=1024M disk=1G pool=back owner=ann users=ci tags=b,a note='it''s the shop'"
$ line vm name=db image=tiny protect=yes ip=10.42.0.9 mac=bc:24:11:00:00:01 publish=8080:80 restart=always
$ line vm name=old image=tiny disk=1G
$ line user name=ci role=operator within=vms/web
$ line user name=ann role=operator uid=54321 vms-max=3
$ line pool name=back network=10.77.0.0/24 nat=no users=ann
$ line queue name=builds running-max=2
$ line "hook name=chat url=https://chat.example/in events=vm.failed secret=chat-key"
$ blixard apply lab.blx
create user ci
create user ann
create pool back
create queue builds
create vm web
create vm db
create vm old
create hook chat
...sends nothing until user 'root' has set the secret that secret= names
$ printf hunter2 | blixard secret set chat-key; blixard export > first.blx; grep -c hunter2 first.blx
0
[exit 1]
$ blixard apply --at "$OTHER" first.blx > /dev/null; blixard export --at "$OTHER" | diff first.blx -
# Values are compared after parsing, and a run without a difference commits nothing.
$ entries() { { echo from=1 >&0; cat; } <> "$OLDPWD/log" | grep -c user=root; }; before=$(entries)
$ sed -i s/1024M/1G/ lab.blx; blixard apply lab.blx; blixard apply first.blx; echo $((before > 0 && $(entries) == before))
...the set lab can still prune objects of this file...
1
# A second file with the same name in it warns, and a terminal asks.
$ printf '%s\n' 'set name=shop' 'vm name=old image=tiny' > shop.blx; blixard diff shop.blx | sed -n 's/^# warning: //p'
vm old belongs to the set lab...
$ echo n | script -qec 'blixard apply shop.blx' /dev/null | grep -o 'not confirmed'
not confirmed
# One bad line stops the whole file, also if only the cluster's state makes it bad.
$ try() { printf '%s\n' 'vm name=fresh image=tiny' "$1" | blixard apply -; }
$ try 'vm name=bad image=tiny memroy=1G'
blixard: ...line 2: ...memroy...memory...nothing was done
[exit 1]
$ try 'vm name=bad image=tiny ip=10.42.0.9'
blixard: ...line 2: ...10.42.0.9...nothing was done
[exit 1]
$ try 'vm name=web image=tiny'
blixard: ...line 2: ...add owner=ann...
[exit 1]
$ try 'vm name=old image=tiny owner=anm'
blixard: ...line 2: ...anm...
[exit 1]
$ blixard start old > /dev/null; try 'vm name=old image=tiny disk=1M'
blixard: ...line 2: ...nothing was done
[exit 1]
$ try 'vm name=fresh image=tiny'
blixard: ...line 2: ...line 1 has it too...
[exit 1]
$ echo nonsense | blixard diff - 2> /dev/null; echo $?; blixard export | diff first.blx -
2
[exit 2 0]
# Only --prune deletes, and only what the set has created.
$ blixard new vms name=manual image=tiny > /dev/null; sed -i '/name=\(old\|db\|chat\|ann\)/d' lab.blx; blixard apply lab.blx
$ blixard apply --prune lab.blx
blixard: nothing was changed; add --yes to confirm these:
delete hook chat
delete vm old of user root, with its disk and snapshots
[exit 1]
$ blixard apply --prune --yes lab.blx
blixard: ...delete vm old: ...stop it first...
[exit 1]
$ blixard kill old > /dev/null; blixard apply --prune --yes lab.blx
delete hook chat
...vm db stays, because it has protect=yes
delete vm old of user root, with its disk and snapshots
...user ann stays...
$ blixard list --json | jq -r '.[].name // empty' | xargs
web db manual
$ blixard apply --prune --yes first.blx
blixard: ...the file names no set...
[exit 1]
# By files alone.
$ blixard export | cmp - "$OLDPWD/export"
$ exec 3<> "$OLDPWD/apply"; sed 's/tags=b,a/tags=c/' lab.blx >&3; echo apply >&3; cat <&3; exec 3<&-
change vm web: tags a,b -> c
# Garbage is refused at the last line, and so is a plain copy without that line.
$ printf '\377\0}{\napply\n' | tee "$OLDPWD/apply" > /dev/null
tee: ...Invalid argument
...
[exit 1]
$ echo vm name=cut image=tiny | tee "$OLDPWD/apply" > /dev/null; blixard show cut
tee: ...Invalid argument
blixard: ...not found...
[exit 1 1]
# A port passes from a later line to an earlier one.
$ printf 'vm image=tiny %s\n' 'name=manual publish=8080:80' name=db | blixard apply - | grep -c ^change
2
# A user whose VMs are gone stays confined.
$ blixard delete web; blixard export | grep name=ci | blixard apply --at "$OTHER" -
change user ci: within vms/web -> vms/0
# More than fits in one transaction.
$ seq -f "vm name=v%g image=tiny pool=back note=$(printf %01000d 0)" 250 > many.blx; blixard apply many.blx | wc -l
250
$ blixard diff many.blx; echo $?
0
# A valid end state is accepted in any order, and its export elsewhere too.
$ blixard pool create few network=10.78.0.0/24; vms() { printf 'vm image=tiny pool=few %s\n' "$@"; }
$ vms name=a 'name=y ip=10.78.0.2 publish=81:80' 'name=z ip=10.78.0.3 publish=82:80' | blixard apply -f - | xargs
create vm a create vm y create vm z
$ blixard export few a vm/y z | blixard apply --at "$OTHER" - | grep -c ^create
4
$ vms 'name=y ip=10.78.0.3 publish=82:80' 'name=z ip=10.78.0.2 publish=81:80' | blixard apply -
change vm y: ip 10.78.0.2 -> 10.78.0.3, publish 81:80 -> 82:80
change vm z: ip 10.78.0.3 -> 10.78.0.2, publish 82:80 -> 81:80
$ uids() { printf 'user name=%s uid=%s\n' u1 $1 u2 $2 | blixard apply -; }; uids 5001 5002 > /dev/null; uids 5002 5001
change user u1: uid 5001 -> 5002
change user u2: uid 5002 -> 5001
$ for name in first second; do { echo set name=one; vms "name=$name ip=10.78.0.9 publish=83:80"; } | blixard apply --prune -y -; done
create vm first
create vm second
delete vm first...
# Neither an order nor a default is a difference. Lines continue.
$ vms 'name=a allow=22 allow=80 check=tcp:1 check=agent users=u1,u2 note="a b"' | blixard apply - > /dev/null
$ printf '%s\r\n' '# no continuation \' 'vm name=a image=tiny \' 'pool=few allow=80 note="a \' 'b" # a comment' > long.blx
$ printf '\t%s\n' 'allow=22 check=agent check=tcp:1 users=u2,u1' 'tpm=no display=none iops=0 snapshot-every=0 expires=0 check-every=10s' >> long.blx
$ echo pool name=few network=10.78.0.0/24 isolate-host=no >> long.blx; blixard diff long.blx
$ printf '%s\n' 'vm name=a image=tiny' '#vm name=old image=tiny' '  expires=1h' | blixard apply -
...line 3: invalid continuation...
[exit 1]
$ echo hook name=slip url=https://chat.example/x secret=hunter2 | blixard apply -
create hook slip
...hook slip sends nothing until user 'root' has set the secret that secret= names
$ { timeout 2 blixard cat log || true; } > trail; grep name=slip trail; fails grep hunter2 trail
...command='apply hook name=slip url=hidden'
$ blixard hook delete slip
# Volumes, plans and storages.
$ printf '%s\n' 'set name=data' 'vm name=holder image=tiny volume=kept' 'volume name=kept size=2M protect=yes' > data.blx
$ echo "plan name=nightly dir=$PWD/saved keep-last=3 tag=prod" >> data.blx
$ echo storage name=fast pool=vms monitors=127.0.0.1:1 secret=chat-key >> data.blx; blixard apply data.blx | grep -v "^# warning" | xargs
create storage fast create volume kept create vm holder create plan nightly
$ printf other | blixard secret set --at "$OTHER" chat-key; blixard export fast kept holder nightly > four.blx
$ blixard apply --at "$OTHER" four.blx > /dev/null; blixard export --at "$OTHER" fast kept holder nightly | diff four.blx -
$ sed -i 's/2M protect=yes/3M/; s/ keep-last=3 tag=prod//' data.blx; blixard apply data.blx
change volume kept: size 2M -> 3M
change plan nightly: keep-last 3 -> 0, tag prod -> (none)
...warning: note: vm 'holder': its plan cannot save its volumes...
...warning: note: plan 'nightly': its directory is on the same host...
$ echo set name=data | blixard apply --prune --yes -
delete plan nightly
delete vm holder...
...volume kept stays...
delete storage fast

# Nothing expands ${NAME}. The warning shows no value, and comes only with a change.
$ printf '\n%s\n' 'vm name=kept-text image=tiny env=A=${hunter2}' > text.blx; blixard apply text.blx; blixard diff text.blx
create vm kept-text
...warning: line 2: env= keeps its ${...} as text, because Blixard does not expand variables; ...
$ echo 'vm name=sized image=tiny memory=${MEMORY}' | blixard apply -
...nothing was done; Blixard does not expand variables; ...
[exit 1]
$ echo 'image=tiny note=${NOTE}' | blixard new vms - > /dev/null
...warning: line 1: note= keeps its ${...
