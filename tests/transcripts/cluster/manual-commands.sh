# The tasks of docs/interfaces/commands.md.
$ output() { cat $SCRATCH/output; }; blixard user create ann role=operator &>/dev/null
$ launch web node=alpha disk=8M tags=prod; launch db node=alpha; blixard set web db node= >/dev/null
$ for vm in old:old trial:test scratch:tmp; do blixard new vms image=tiny name=${vm%:*} tags=${vm#*:}; done >/dev/null
# The shell needs a terminal.
$ here='s/memory=2G disk=+5G/memory=160M disk=+5M/; s/blixard shell web/echo exit | script -qec "&" \/dev\/null/'
$ follow interfaces/commands.md#everyday-commands; grep warning $SCRATCH/output; here=
blixard: warning: web needs a restart for memory=160M disk=13M
$ value vms/web node; value . history-keep; test ! -e vms/old; blixard node uncordon alpha
beta
30d
$ blixard user rm ann; blixard run true queue=builds --follow; blixard job delete 1
$ follow interfaces/commands.md#kinds-of-object; value users/ann role; test ! -e jobs/queues/builds
viewer
$ blixard volume create a size=1M; blixard volume create b size=2M
$ follow interfaces/commands.md#lists; output
name     image  ports  url
...
name     state ... tags     image
...
web      running ... eu,prod  tiny
db       running ... tiny
name  state ...
b ...
a ...
$ follow interfaces/commands.md#use-a-list-or-a-value-in-a-script; output; test ! -e vms/scratch
web    10.42...
db     10.42...
trial  10.42...
10.42...

$ image redis '' '"Entrypoint": ["sh", "-c", "echo $TZ $* >/data/started; sleep 1d", "-"]'
$ here='/docker:/d; s/size=1G/size=64M/; s/--name cache/& -m 160M/'
$ here+='; s/blixard exec.*/echo "until cat started; do sleep 1; done; exit" | script -qec "&" \/dev\/null/'
$ follow interfaces/commands.md#coming-from-other-tools; grep -o 'UTC --port 7000' $SCRATCH/output
UTC --port 7000
$ clean_up
