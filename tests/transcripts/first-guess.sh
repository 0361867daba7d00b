# Commands as people guess them, on a simulated node.
$ exec 2>&1; tree=$PWD; cd "$SCRATCH"
$ blixard vm create web --image tiny --cpus 2 --disk=1G --protect --tags web
1
$ blixard launch tiny all --memory 128M --display vnc tags=web > /dev/null 2>&1; blixard new vms --image tiny --name db
3
$ blixard set --protect no web --note 'the shop'; blixard vm info web | grep -E '^(cpus|protect|note) '
cpus 2
note the shop
$ blixard pool create back --network 10.77.0.0/24; blixard user create ann --role operator; blixard queue create q
blixard: ann has no credential yet; ...ca issue ann...
$ blixard volume create data --size 1M --json | jq .size; blixard job create cmd=true; blixard workspace create infra
1048576
1
$ printf one | blixard secret create key; printf two | blixard secret create key
blixard: secret 'key' exists...
[exit 1]
$ blixard set web --ram 1G 2>&1 | head -n 1; blixard set web cores=2; blixard set web colour=red
error: ...did you mean '--memory'?
blixard: ...did you mean 'cpus'?
blixard: ...--help, for the list
[exit 1 1]
$ blixard volume set --help | grep -c '^  size=SIZE'; blixard manpages man; grep -c cpus=N man/blixard-{launch,vm-set}.1
1
man/blixard-launch.1:1
man/blixard-vm-set.1:1
$ guess() { BLIXARD_COMPLETE=fish blixard -- blixard "$@" | cut -f 1; }
$ guess launch tiny a --memo; guess set web memo; guess launch tiny a --display v
--memory
memory=
vnc

$ blixard start web > /dev/null; blixard snapshot create web one; blixard snapshot ls web --json | jq -r '.[].name'
one
one
$ blixard snapshot info web one --json | jq .disk; blixard snapshot restore web one; blixard snapshot delete web one
1073741824
$ mkdir -p saved/manifests; blixard cluster restore saved --data new
blixard: ...backup restore...
[exit 1]

# Conditions match effective values.
$ names() { blixard list --json "$@" | jq -r '.[].name' | xargs; }
$ names protect=false; names display=none; names state=RUNNING; names --cpus 2; names check-every=10s storage=local
web all db
web db
web all
web
web
$ for bad in state=runing protect=maybe memory=2048 cpus=two; do blixard list $bad || :; done; blixard node ls state=on
blixard: ...did you mean 'running'?...
blixard: ...use yes or no
blixard: ...the range is 32M to 1T
blixard: cpus=: invalid...
blixard: ...up, down, lost
[exit 1]

# A terminal gets readable sizes.
$ head -c 2306048 /dev/urandom > raw; blixard image create odd raw; blixard image show odd | grep ^size
blixard: warning: every operator can boot 'odd' and read its files...
ready
size 2252K
$ script -qc 'blixard image ls; blixard image show odd' /dev/null < /dev/null | grep -c '^\(odd\|size\) .*2\.2M'
2

$ mkdir root; cp raw root/init; (cd root; echo init | cpio -o -H newc --quiet) | gzip | blixard image import initrd -
blixard: warning: every operator can boot 'initrd' and read its files...
blixard: ...an initrd, not a disk...
[exit 1]
$ ssh-keygen -q -t ed25519 -N '' -f id; ssh-keygen -q -s id -I ann id.pub; blixard set web "ssh-key=$(cat id-cert.pub)"
blixard: ...an SSH certificate...
[exit 1]

# A secret that stands in place of its name is not logged.
$ refuse() { ! blixard "$@" 2> /dev/null || echo "accepted: $*"; }
$ for value in hunter2 ann:hunter2; do refuse image import a url=oci://registry.invalid/a secret=$value; done
$ for key in password credentials; do refuse plan create p dir=/p $key=hunter2; done
$ refuse plan create p dir=/p password=key offsite=rest:https://ann:hunter2@backup.invalid
$ refuse storage create s pool=p monitors=ceph.invalid secret=hunter2; refuse run true secret=KEY:hunter2
$ refuse hook create h url=https://chat.invalid secret=hunter2; refuse set web secret=KEY:hunter2
$ { echo from=1 >&0; cat; } <> "$tree/log" > log; grep -q 'password=(hidden)' log && grep -r hunter2 log "$tree/../data/audit"
[exit 1]

# ssh reads its own options and configuration.
$ printf 'Host *.blixard\nUser bob\nMatch final all\nControlPath /run/%%n\n' > config
$ setting() { blixard ssh -G "${@:2}" 2> /dev/null | sed -n "s/^$1 //p"; }
$ for line in 'web -o User=ann' '-qlann web' 'web -- -l ann' 'ann@web.blixard' 'web ls -l'; do setting user -F config $line; done | xargs
ann ann ann ann bob
$ setting dynamicforward a@web -D 1080; setting stricthostkeychecking a@web -o StrictHostKeyChecking=yes
1080
true
$ setting stricthostkeychecking -F none a@web --at "$BLIXARD"
accept-new
$ { setting controlpath -F config db; blixard rename db old; blixard vm create db image=tiny > /dev/null; setting controlpath -F config db; } | uniq | grep -c ^/run/db
2

# No host has the name of a group.
$ blixard inventory | jq -c '.web.hosts'
["web.blixard","all.blixard"]

# Programs that trust a file's size get its contents.
$ copy() { python3 -c "import shutil, sys; shutil.copy(*sys.argv[1:])" "$@"; }
$ same() { cmp "$1/export" "$tree/export" && tail -n 1 "$1/metrics" | cut -d ' ' -f 1 | cmp - last && [ -z "$(tail -c 1 "$1/metrics")" ]; }
$ blixard cat metrics | tail -n 1 | cut -d ' ' -f 1 > last; mkdir by-{python,tar,tarfile,git,rsync}
$ copy "$tree/export" by-python; copy "$tree/metrics" by-python; tar -C "$tree" -c export metrics | tar -xC by-tar
$ (cd "$tree"; python3 -m tarfile -c "$SCRATCH/all.tar" export metrics); tar -xf all.tar -C by-tarfile
$ git init -q by-git; git -C "$tree" --git-dir "$PWD/by-git/.git" --work-tree . add export metrics; git -C by-git checkout -q .
$ rsync "$tree"/{export,metrics} by-rsync; for copy in by-*; do same $copy || echo "$copy differs"; done
