# `blixard edit`, and the hint that leads to it.
$ exec 2>&1; export TMPDIR=$SCRATCH/tmp HOME=$SCRATCH; mkdir $TMPDIR; unset VISUAL
$ person() { echo "$1" | script -qec "set -m; $2; exit" /dev/null | tr -d '\r' | grep -ao "$3"; }
$ editor() { printf '#!/bin/sh\n%s\n' "$1" > $SCRATCH/editor; chmod +x $SCRATCH/editor; export EDITOR=$SCRATCH/editor; }
$ blixard launch tiny web memory=64M "note=it's a=b" ha=restart > /dev/null 2>&1; blixard volume create web size=2M
$ EDITOR='sed -i s/cpus=1/cpus=2/' blixard edit web; grep -o "cpus=2\|note='.*a=b'" vms/web/spec; ls $TMPDIR
change vm web: cpus 1 -> 2
...vm web needs a restart for cpus=2...
cpus=2
note='it''s a=b'
$ VISUAL='sed -i s/size=2M/size=3M/' EDITOR=false blixard edit volume/web
change volume web: size 2M -> 3M
$ EDITOR='grep -x ....cpus=2' blixard vm edit 1; ls $TMPDIR
    cpus=2
blixard: nothing was changed
$ EDITOR=false fails blixard edit web; ls $TMPDIR; blixard edit wbe
blixard: nothing was changed, because the editor 'false' has failed...
blixard: 'wbe' was not found...
[exit 1]

# A failure keeps the edits, in a file for `apply`.
$ EDITOR='sed -i s/memory=64M/memroy=96M/' blixard edit web
...line 2: ...did you mean 'memory'...
Your edits are in ...
[exit 1]
$ stat -c %a $TMPDIR/web-*.blx; sed -i s/memroy/memory/ $TMPDIR/*; blixard apply $TMPDIR/* | grep ^change; rm $TMPDIR/*
600
change vm web: memory 64M -> 96M
$ EDITOR='sed -i s/name=web/name=www/' fails blixard edit web; rm $TMPDIR/*; test ! -e vms/www
blixard: nothing was changed, because the file no longer has 'vm name=web'...
Your edits are in ...

# Another change in the meantime is not undone. A stop changes no attribute.
$ editor 'blixard set web tags=prod > /dev/null 2>&1; sed -i s/cpus=2/cpus=1/ $1'; blixard edit web
blixard: nothing was changed, because vm 'web' has changed since the editor was started
Your edits are in ...
[exit 1]
$ grep -o 'cpus=2\|tags=prod' vms/web/spec; grep -c cpus=1 $TMPDIR/*; rm $TMPDIR/*
cpus=2
tags=prod
1
$ editor 'blixard stop web > /dev/null; sed -i s/cpus=2/cpus=1/ $1'; blixard edit web | grep ^change
change vm web: cpus 2 -> 1

# A person is asked before a loss.
$ editor 'sed -i /ha=restart/d $1'; person n 'blixard edit web' 'Apply?\|not confirmed\|Your edits'; grep -o ha=restart vms/web/spec
Apply?
not confirmed
Your edits
ha=restart
$ person y 'blixard edit web' 'Apply?\|not confirmed'; grep -o ha=stay vms/web/spec
Apply?
ha=stay
