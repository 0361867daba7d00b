# The service is the child of a shell, and saves its data when it stops.
$ service='trap "sleep 1; echo saved >>/data/row; exit" TERM; touch /dev/up; sleep 1d & wait'; started() { eventually guest db 'test -e /dev/up'; }
$ for name in data blank extra; do blixard volume create $name size=8M; done
$ up one db cmd="sh -c '$service'; true" env=A=1 env=B=private secret=WORD:word disk=200M 2>/dev/null; started; guest db 'echo first boot >/dev/console'
$ blixard run 'echo $A $B $WORD' vm=db env=B=own -f; printf new | blixard secret set word; value vms/db next-start
1 own sesame-4711
blixard: warning: these VMs keep the old value until they restart...
secret=WORD:word

# += keeps the other items. The first volume of a directory takes over its files.
$ echo port 1 >$SCRATCH/conf; blixard set db mount+=data:/data --file $SCRATCH/conf:/etc/db/conf 2>/dev/null; echo set mount+=extra:/extra env+=C=3 env-=A >vms/db/ctl; again db; started
$ guest db 'echo $A $B $C $WORD $(cat /data/row); grep -o /extra /proc/mounts'; fails grep next-start vms/db/status
private 3 new saved
/extra

# Its file is in place, and the use of its file systems is known.
$ guest db 'cat /etc/db/conf'; eventually grep '^file-systems /=.*% /data=' vms/db/status; grep -o '^blixard_vm_file_system_[a-z_]*{.*"/data"' metrics | cut -d{ -f1
port 1
blixard_vm_file_system_size_bytes
blixard_vm_file_system_used_bytes
blixard_vm_file_system_full
$ blixard volume list | grep -c '^data .* [0-9]*%$'
1

# = names its losses, and a terminal asks before it drops a mount.
$ answer() { echo $1 | script -qec "blixard $2" /dev/null | tr -d '\r' | grep -ao "$3"; }
$ answer n 'set db mount=extra:/extra' 'drops data:/data\|not confirmed'; blixard set db env=C=3
drops data:/data
not confirmed
blixard: warning: env= of db drops B; env+= adds to the list
blixard: warning: db needs a restart for env=(hidden)
$ fails blixard set db env+=D=4 mount-=/typo; fails grep D=4 vms/db/spec
blixard: ...mount-= was not found...

# A later volume gets only the image's files, and not the copy that the move has left behind.
$ blixard set db mount-=/data mount+=blank:/data 2>/dev/null; again db; started; guest db 'ls /data; echo old >/data/row'; grep -ac 'first boot' vms/db/log
seed
1

# A clone can try another image. A revert can take the image back with the data.
$ image two "$files; echo 2 >version" "$config"; blixard snapshot create db before; blixard clone db try >/dev/null 2>&1; blixard set try image=two
before
$ blixard set db image=two 2>/dev/null; again db; guest db 'cat /version; echo new >/data/row'; value vms/db/snapshots/before image
2
one
$ answer y 'snapshot revert db before --yes' 'taken with image=one'; guest db 'cat /version /data/row'; value vms/db image
taken with image=one
1
old
one
$ clean_up
