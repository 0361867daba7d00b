# Commands as users of Docker, Incus and Proxmox guess them, on a simulated node.
$ exec 2>&1; cd "$SCRATCH"; export HOME=$SCRATCH XDG_CONFIG_HOME=$SCRATCH/config
$ blixard -h | wc -l; { blixard || :; } 2>&1 | head -n 1; blixard --help | grep '^  pool'; blixard launch -h | grep -A 1 ^Containers
20
Blixard runs...
  pool ...Networks...
Containers:
  env=VARIABLES...
$ blixard whoami | head -n 2; blixard whoami --json | jq -r .role
user ...
role admin
admin
$ blixard cluster set history-keep=30d --restrict-low-ports no; blixard status | grep -E '^(restrict-low-ports|history-keep) '
restrict-low-ports no
history-keep 30d
$ blixard cluster set history-kep=1d; blixard cluster set --help | grep -c '^  private=yes|no '
blixard: invalid attribute...did you mean 'history-keep'?
1
[exit 1 0]

# An image is named after its file, unless that name already means something.
$ head -c 1M /dev/urandom > My_Disk.raw; cp My_Disk.raw f.img; blixard image import My_Disk.raw; blixard image import f.img
blixard: the image's name is 'my-disk'
ready
blixard: the image's name is 'f'
ready
$ blixard image import f.img --name g; blixard image import --update f.img
ready
blixard: the image's name is 'f'
unchanged
$ blixard image import f.img f.img; blixard image import --update f.img
ready
blixard: image 'f.img': it was uploaded, so give the file of its new version
[exit 1]
$ cp f.img 1.img; for words in 1.img nginx nginx:1.27 './f.img h'; do fails blixard image import $words; done
blixard: ...no name can be derived...
blixard: ...'blixard image import docker://nginx'
blixard: ...'blixard image import docker://nginx:1.27'...
blixard: ...the name comes first...

$ blixard launch -d --name web -p 8080:80 -m 128m -e A=1 f; blixard launch tiny db -- memory=64M
1
blixard: warning: the words after -- are attributes...
2
$ blixard inspect web --json | jq -c .spec.env; blixard ps -a --columns name,image,ports,url,memory --sort memory
[["A","1"]]
name  image  ports    url  memory
db    tiny   -        -    64M
web   f      8080:80  -    128M
$ blixard image ls --columns name --sort -name name=f,g; blixard list --columns prots
name
g
f
blixard: invalid column 'prots': did you mean 'ports'?...
[exit 1]
$ for line in 'debian-12 a' 'nginx a' 'nginx:1.27 a' 'images:debian/12 a' './f.img a' 'tiny a -- serve'; do fails blixard launch $line; done
blixard: ...'blixard image import debian-12' imports it
blixard: ...'blixard image import docker://nginx' imports...
blixard: ...'blixard image import docker://nginx:1.27' imports a container image as 'nginx'...
blixard: ...; 'blixard image import debian-12' imports the cloud image 'debian-12'
blixard: ...; 'blixard image import FILE' imports a disk or an ISO
blixard: invalid argv=: it needs a container image...
$ fails blixard exec -it -w / web sh
blixard: VM web: a simulated VM has no guest...

# Errors speak of commands, unless the user has named a file.
$ fails blixard migrate web nowhere; fails blixard write vms/web/ctl 'migrate node=nowhere'
blixard: VM web: node 'nowhere' was not found: see 'blixard node list'
blixard: vms/web/ctl: node 'nowhere' was not found: see nodes/list
$ fails blixard vm attach web data; fails blixard list images; fails blixard set web limits.cpu=2
blixard: ...volume 'data' was not found...
blixard: ...'blixard image list'
blixard: ...did you mean 'cpus'?

# A job's command that may have been meant for a VM.
$ fails blixard logs 1; fails blixard logs 9; fails blixard run tiny echo hello
blixard: job 1 was not found; for VM 1 (web), run 'blixard vm logs 1'
blixard: job 9 was not found...
blixard: ...blixard run image=tiny 'COMMAND' --follow
$ blixard run tiny 2>&1 | grep -c "'blixard launch tiny NAME'"; blixard run -f 'echo hello' > /dev/null 2>&1; blixard logs 2
1
hello
$ script -qc 'blixard logs 2; blixard ls' /dev/null < /dev/null | grep -o "'blixard [a-z0-9 ]*'"
'blixard vm logs 2'
'blixard list'

$ blixard context add lab alpha > /dev/null; BLIXARD_COMPLETE=fish blixard -- blixard context use l
lab
