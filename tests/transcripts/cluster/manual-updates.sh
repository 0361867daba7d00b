# The updates in docs/containers/containers.md, docs/interfaces/specs.md and docs/vms/images.md.
$ home=$SCRATCH/home; mkdir $home; registry=oci+http://127.0.0.1:5000; here="s|docker:/|$registry|"
$ echo "{version: 0.1, storage: {filesystem: {rootdirectory: $home/registry}}, http: {addr: ':5000'}}" >$home/yml
$ setpriv --pdeathsig KILL docker-registry serve $home/yml >/dev/null 2>&1 & disown

# push NAME:TAG VERSION [COMMAND]: publishes a web server, or another command.
$ build() { $REPOSITORY/tests/fixtures/make-container "echo $1 >index.html" '"Cmd": ["sh", "-c", "'"$2"'"]'; }
$ copy() { skopeo copy --dest-tls-verify=false docker-archive:$home/archive docker://127.0.0.1:5000/$1; }
$ push() { build $2 "${3-httpd -f -h /}" >$home/archive && eventually copy $1; }
$ push redis:latest 7; push redis:8 8; blixard image import redis $registry/redis >/dev/null
$ follow vms/images.md#update-an-image; cat $SCRATCH/output
unchanged
updated
$ follow vms/images.md#delete-old-versions; eventually sh -c '! ls images | grep redis[.]'

$ push notes:latest one; blixard image import notes $registry/notes >/dev/null
$ blixard launch notes web memory=160M check=http:80/ check-every=1s check-grace=15s check-rise=1 >/dev/null
$ push notes:latest two; follow containers/containers.md#update-a-service; cat $SCRATCH/output
updated
web updated
$ here="s/redis.3fa2c1d9/$(value vms/web previous-image)/" follow vms/images.md#go-back-to-the-previous-version
$ guest web 'cat /index.html'
one
$ push notes:latest three 'echo waiting for a licence server; sleep 1d'; blixard image import --update notes
updated
$ here='s/update web$/& || echo status $?/' follow containers/containers.md#go-back-after-an-update; cat $SCRATCH/output
blixard: the update of VM web has failed: its check fails: http:80/: connection refused; if it starts slowly, raise check-grace= above 15s...
  waiting for a licence server
The failed version still gets visitors.
This saves its state, and goes back to the old version with its settings and data:
  blixard rollback web
status 1
blixard: warning: this returns web to image notes...
web rolled back
$ blixard delete --force web 2>/dev/null

# The file of the manual, with web servers for both of its images.
$ push notes:latest four; push postgres:latest 18; blixard image import postgres $registry/postgres >/dev/null; printf sesame | blixard secret set pg
$ documented interfaces/specs.md#deploy-a-stack 1 | sed 's/^    //; s/tcp:5432/tcp:80/; s/check=/memory=160M check-every=1s &/; s/=10G/=32M/' >$home/shop.blx
$ follow interfaces/specs.md#deploy-a-stack 2; cat $SCRATCH/output
image notes updated
image postgres unchanged
create volume pgdata
create vm db
create vm app
db healthy
app healthy
$ push notes:latest five 'echo the migration has failed; exit 3'
$ here='s/pull$/& || echo status $?/' follow interfaces/specs.md#mend-a-failed-deployment; cat $SCRATCH/output
image notes updated
image postgres unchanged
update vm app: image notes... -> notes
blixard: the update of VM app has failed: the entry point exited with 3...; it was rolled back to image notes...
  the migration has failed
If the failed version has damaged db, this discards what db has written since ...:
  blixard stop app && blixard snapshot revert db before-app-1 && blixard start app
status 1
$ clean_up
