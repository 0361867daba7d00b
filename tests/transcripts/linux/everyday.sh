# Everyday use through the Linux 9P client, in each of its three dialects. The commands run in Debian's shell on the
# console of a VM that has the tree mounted; $name is an unused name. Linux fills the whole read(2) buffer before it
# returns, so `cat` shows a live stream's lines late; the shell's `read` builtin reads one byte at a time.
$ exec 3<>vms/new; echo "image=tiny memory=64M name=$name" >&3; read id <&3; exec 3<&-; cat vms/$id/state
defined
$ cat me
user root
role admin
...
$ ls vms/$id | cat
awake
call
console
ctl
denied
devices
dial
disk
efivars
events
...
wait
why
$ ls -l vms/$id/ctl vms/$id/state
-rw-rw-rw- 1 ... vms/.../ctl
-r--r--r-- 1 ... 8 ... vms/.../state
$ ls -lR . > /tmp/listing && grep -c '^total' /tmp/listing
...
$ find . -name state -o -name new | sort
./backups/new
./hooks/new
./hostdevs/new
./images/new
./ipam/new
./jobs/new
./jobs/queues/new
./nodes/new
./secrets/new
./storage/new
./tofu/new
./users/new
...
./vms/new
./volumes/new
$ echo start > vms/$id/ctl; cat vms/$id/wait
running
$ grep -E '^(state|memory|generation) ' vms/$id/status
state running
generation 1
memory 64M
$ echo start >> vms/$id/ctl && echo nothing changed
nothing changed
$ printf '# a comment\nstart\r\n' > vms/$id/ctl && echo taken
taken
$ echo -n start > vms/$id/ctl && echo taken
taken
$ echo fly > vms/$id/ctl; echo $?; tail -n 1 err
...echo: I/O error
1
...invalid verb 'fly'...
$ cat nowhere
cat: nowhere: No such file or directory
[exit 1]
$ cat vms
cat: vms: Is a directory
[exit 1]
$ cp vms/$id/status /tmp/status && cat vms/$id/status | cmp - /tmp/status && stat -c %s vms/$id/status > /tmp/size && wc -c < /tmp/status | cmp - /tmp/size && echo the same
the same
$ dd if=README of=/tmp/readme bs=100 2>/dev/null && cat README | cmp - /tmp/readme && echo the same
the same
$ tail -n 1 README > /tmp/last && tail -n 1 /tmp/readme | cmp - /tmp/last && tail -c 20 README | wc -c
20
$ du -s vms/$id > /dev/null && df . | tail -n 1
10.0.2.2 ...
$ printf 'start\n' | dd of=vms/$id/ctl bs=64k conv=fsync 2>/dev/null && echo taken
taken
$ cp vms/$id/spec vms/new; twin=$(ls vms | grep -x '[0-9]*' | sort -n | tail -n 1); cat vms/$twin/spec | cmp - vms/$id/spec && echo the same
the same
$ rmdir vms/$twin && cat vms/$twin/state
cat: vms/.../state: No such file or directory
[exit 1]
$ rm -rf vms/$id 2>/dev/null; cat vms/$id/state
running
$ for n in $(seq 100); do cat vms/$id/status > /tmp/status.$n & done; wait; cat /tmp/status.* | wc -c > /tmp/all; echo $(($(wc -c < /tmp/status) * 100)) | cmp - /tmp/all && echo a hundred
a hundred
$ trap : INT; announce & cat vms/$id/events > /tmp/events; echo $?
press ^C
130
$ cat events > /tmp/events & reader=$!; blocked $reader; kill -KILL $reader; wait $reader; echo $?
...
137
$ cat vms/events > /tmp/events & reader=$!; blocked $reader; kill -TERM $reader; wait $reader; echo $?
...
143
$ cat vms/$id/state
running
$ while read -r line; do echo "$line"; case $line in *stopped*) break ;; esac; done < vms/$id/events > /tmp/events & reader=$!
$ { echo kill >&0; cat; } <> vms/$id/call; cat vms/$id/state
done
stopped
$ wait $reader; tail -n 1 /tmp/events
...stopped...
$ { echo delete >&0; cat; } <> vms/$id/call; cat vms/$id/state
done
cat: vms/.../state: No such file or directory
[exit 1]
