# The tasks of docs/containers/containers.md. It continues services.sh.
$ home=$SCRATCH/home; mkdir $home; export HOME=$home PASSWORD=sesame
$ echo "{version: 0.1, storage: {filesystem: {rootdirectory: $home/registry}}, http: {addr: ':5000'}}" >$home/yml
$ setpriv --pdeathsig KILL docker-registry serve $home/yml >/dev/null 2>&1 & disown
$ here='s#\(oci://docker.io/library\|docker:/\)/#oci+http://127.0.0.1:5000/#; s/size=20G/size=16M/'
$ here+='; s/launch [a-z]* [a-z]*/& memory=160M/; s/docker save app:1/cat archive/'

# Every image is busybox. Its entry point prints its arguments, and its psql and python3 also say who runs them.
$ printf '#!/bin/sh\necho "started $*"; exec sleep 1d\n' >$home/start
$ printf '#!/bin/sh\necho "$(id -un): ${0##*/} $*"\n' >$home/psql; cp $home/{psql,python3}; chmod +x $home/{start,p*}
$ files="cp $home/{start,p*} bin; printf '%s::/:\n' postgres:x:70:70 redis:x:71:71 >>etc/passwd"
$ build() { $REPOSITORY/tests/fixtures/make-container "$files; echo $1 >version" '"Entrypoint": ["start"]'; }
$ copy() { skopeo copy --dest-tls-verify=false docker-archive:$home/archive docker://127.0.0.1:5000/$1; }
$ push() { build $1 >$home/archive && eventually copy $1; }
$ push postgres:18.0; follow containers/containers.md#import-an-image; value images/app state
ready
$ blixard image delete postgres; follow containers/containers.md#run-a-service; tail -n 1 $SCRATCH/output
postgres: psql -c select 1
$ guest db 'echo $POSTGRES_PASSWORD $TZ; grep -c /var/lib/postgresql /proc/mounts'; value vms/db service
sesame UTC
1
running
$ follow containers/containers.md#read-the-logs-or-run-a-command-in-the-vm; grep -c ^started $SCRATCH/output
1
$ follow containers/containers.md#set-environment-variables; guest db 'echo $DEBUG $TZ'
1 UTC
$ blixard volume create backup size=16M; follow containers/containers.md#add-to-a-list-or-remove-from-it
$ build 18.1 | blixard image import postgres-new - >/dev/null; follow containers/containers.md#switch-to-another-image
$ guest db 'cat /version; echo ${TZ-unset}; grep -c /backup /proc/mounts'
18.1
unset
1
$ follow containers/containers.md#stop-a-service; value vms/db state; blixard delete --volumes db >/dev/null
stopped
$ up postgres db; follow containers/containers.md#keep-data-on-a-volume 1
$ guest db 'grep -o /var/lib/postgresql.ext4 /proc/mounts'
/var/lib/postgresql ext4

$ push redis:latest; blixard image import redis oci+http://127.0.0.1:5000/redis >/dev/null
$ follow containers/containers.md#choose-the-command; logged cache 'started --port 7000'
$ guest cache 'mkdir -p /data; echo key >/data/dump.rdb'; eventually has vms/cache unmounted-data /data
$ follow containers/containers.md#keep-data-on-a-volume 2; cat $SCRATCH/output; guest cache 'cat /data/dump.rdb'
cache mount=cache-data:/data
key
$ blixard new vms name=app image=app memory=160M >/dev/null; blixard start app >/dev/null
$ follow containers/containers.md#start-and-stop-vms-in-order; grep -o 'after=[^ ]*' vms/app/spec
after=db,cache
$ blixard delete --force app db cache 2>/dev/null

$ blixard image import nginx $home/archive >/dev/null; echo key | blixard secret set tls-key 2>/dev/null
$ echo events >$home/nginx.conf; echo 'port 1' >$home/redis.conf
$ follow containers/containers.md#add-a-configuration-file; guest site 'cat /etc/nginx/nginx.conf; stat -c %a $KEY'
events
600
$ guest cache 'stat -c "%a %U" /data/redis.conf'; logged cache 'started /data/redis.conf --daemonize no'
640 redis
$ follow containers/containers.md#send-a-file-through-the-tree; grep -c '/etc/redis.conf:sha256=' vms/cache/spec
1
$ blixard delete --force site cache

$ push python:3.13; mkdir $home/project
$ here+='; s/^blixard run/cd project; &/' follow containers/containers.md#run-a-job; grep unittest $SCRATCH/output
root: python3 -m unittest
$ clean_up
