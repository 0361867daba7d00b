# fill VOLUME COMMAND: creates a volume from a raw file that the command has changed.
$ raw=$SCRATCH/raw; fill() { rm -f $raw; truncate -s 32M $raw; eval "$2"; blixard volume create $1 size=32M; qemu-img convert -O qcow2 $raw $raw.qcow2; cat $raw.qcow2 >volumes/$1/data; cat sync volumes/$1/wait >/dev/null; }

# A single byte keeps a volume from being formatted, and the service from starting.
$ fill odd 'truncate -s -1 $raw; printf x >>$raw'; up one db mount=odd:/data restart=never cmd='echo has started'
blixard: ...cannot mount volume 'odd' at /data: it has data, but no intact ext4 file system...
[exit 1]
$ blixard cat volumes/odd/data >$raw.qcow2; qemu-img compare $raw $raw.qcow2; ! grep 'has started' vms/db/log
Images are identical.
$ blixard vm detach db volume=odd; blixard start db --ready
blixard: warning: the volume of mount=odd:/data is not attached...
blixard: ...cannot mount volume 'odd' at /data: it is not attached...
[exit 1]
$ blixard delete db

# An interrupted format is redone. A file system from elsewhere is used as it is.
$ fill torn 'yes "Blixard is formatting this disk" | head -c 9M | dd of=$raw conv=notrunc status=none'; fill made 'mkfs.ext4 -q $raw'; fill blank :
$ up one db mount=blank:/data/in:ro mount=torn:/data mount=made:/made; guest db 'find /data /made | sort; ! touch /data/in/x'
/data
/data/in
/data/seed
/made
touch: /data/in/x: Read-only file system
$ blixard delete --force --volumes db

# The daemon dies while the guest prepares, and again before the service fails.
$ blixard volume create big size=4G; up one db mount=big:/data restart=never --no-wait; eventually has vms/db guest ready
$ lab kill alpha; lab start alpha; eventually guest db 'test -e /data/seed'
$ guest db 'setsid sh -c "usleep 1000000; killall -9 sleep" >/dev/null 2>&1 &'; lab kill alpha; sleep 3; lab start alpha
$ eventually has vms/db state failed; value vms/db error; blixard delete --volumes db
the entry point was killed by signal 9

# Data outside a volume holds a change of image up, until a mount has taken it over.
$ image empty : "$config"; image large 'head -c 40M /dev/urandom >large' "$config"; up empty db disk=48M restart=never 2>/dev/null
$ try() { blixard set db image=one && blixard set db image=empty; }; try 2>/dev/null; guest db 'echo row >/data/row'; eventually eval '! try'; try
blixard: ...its data in /data would stay behind...force=yes...
[exit 1]
$ blixard volume create data size=8M; blixard set db mount=data:/data; again db; blixard set db image=large; again db
blixard: warning: db needs a restart for mount=data:/data
blixard: warning: db needs a restart for image=large
blixard: warning: its disk may be too small...
blixard: ...cannot switch to the VM's image: the disk is full; raise disk=...
[exit 1]
$ blixard set db disk=200M; blixard start db --ready; guest db 'cat /data/row; wc -c </large'
db ready
row
41943040

# The last image that worked outlasts its failed successors.
$ guest db 'echo kept >/change'; for n in 1 2; do image bad$n "touch $n" '"Cmd": ["false"]'; blixard set db image=bad$n; blixard stop db; fails blixard start db --ready; done >/dev/null 2>&1
$ blixard set db image=large; blixard start db >/dev/null; guest db 'cat /change'
kept

# A secret cannot be deleted under a VM. One that cannot be given stops the start.
$ blixard set db secret=WORD:word 2>/dev/null; blixard rm secrets/word; printf 'a\0' | blixard secret set word; again db
blixard: ...uses it...
blixard: warning: these VMs keep the old value until they restart...
blixard: ...secret 'word' cannot be a variable...
[exit 1 1]
$ clean_up
