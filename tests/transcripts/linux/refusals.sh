# Errors, in dialects with errnos.
$ echo "image=tiny memory=64M name=$name" > vms/new && id=$(readlink vms/$name) && echo start > vms/$id/ctl && cat vms/$id/wait
running
$ echo start > vms/$id/state
...cannot create vms/.../state: Permission denied
[exit 2]
$ echo x > vms/$id/nothing
...cannot create vms/.../nothing: Operation not permitted
[exit 2]
$ rm vms/$id/ctl
rm: cannot remove 'vms/.../ctl': Operation not permitted
[exit 1]
$ rmdir vms/$id
rmdir: failed to remove 'vms/...': Device or resource busy
[exit 1]
$ mkdir vms/mine
mkdir: cannot create directory 'vms/mine': Operation not permitted
[exit 1]
$ mv vms/$id vms/mine
mv: cannot move 'vms/...' to 'vms/mine': Operation not permitted
[exit 1]
$ touch vms/mine
touch: cannot touch 'vms/mine': Operation not permitted
[exit 1]
$ chmod 600 vms/$id/ctl
chmod: changing permissions of 'vms/.../ctl': Operation not permitted
[exit 1]
$ ln -s $id vms/mine
ln: failed to create symbolic link 'vms/mine': Operation not permitted
[exit 1]
$ echo kill > vms/$id/ctl && cat vms/$id/wait
stopped
$ rm -r vms/$id 2>&1 | grep -vc 'Operation not permitted$'
0
[exit 1]
$ echo delete > vms/$id/ctl
