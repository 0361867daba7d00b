# Plain 9P2000 has no links: walking to a name reaches the object itself, and listings show only IDs.
$ echo "image=tiny memory=64M name=$name" > vms/new && cat vms/$name/state
defined
$ ls vms | grep -c $name
0
[exit 1]
$ id=$(ls vms | grep -x '[0-9]*' | sort -n | tail -n 1); cat vms/$name/spec | cmp - vms/$id/spec && echo the same
the same
# It has no errnos either: errors are messages, which Linux maps to error 526. `err` shows the message.
$ mkdir vms/mine
mkdir: cannot create directory 'vms/mine': Unknown error 526
[exit 1]
$ rm vms/$id/ctl
rm: cannot remove 'vms/.../ctl': Unknown error 526
[exit 1]
$ tail -n 2 err
...no permission for mkdir 'mine': to create an object, write attributes to /vms/new
...no permission to rm 'ctl': it belongs to its object; rmdir deletes the object
$ rmdir vms/$name && cat vms/$id/state
cat: vms/...: No such file or directory
[exit 1]
# Plain 9P2000 has no O_APPEND: Linux writes at the file's size instead.
$ echo 'user=ann -> reject="first"' > jobs/routes; echo 'user=bob -> reject="second"' >> jobs/routes; cat jobs/routes
user=ann -> reject="first"
user=bob -> reject="second"
$ echo 'bad rule' >> jobs/routes; tail -n 1 err; grep -c reject jobs/routes
...echo: I/O error
...invalid rule...
2
