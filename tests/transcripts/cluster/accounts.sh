# What users do for themselves, what they see, and what is recorded of them.
$ lab kill alpha; lab start alpha --http 127.0.0.1:5680
$ http() { curl -s -o /dev/null -w '%{http_code}\n' -u ":$token" "http://127.0.0.1:5680/tree/$1" "${@:2}"; }
$ token=$(as ann token create --comment 'my laptop'); http me; http tokens -d issue
200
403
$ as ann token list --json | jq -c '.[] | [.user, .comment, .expires != null]'
["ann","my laptop",true]
$ as ann token issue --expires never; as ann token issue root; as bob token list ann
blixard: ...365d...
blixard: ...permission...
blixard: ...permission...
[exit 1 1 1]
$ id=$(blixard token ls --json | jq -r '.[].id'); as ann token show $id | head -n 1; as ann token delete $id; http me
user ann
401
$ token=$(as bob token issue); http me; blixard ca revoke bob >/dev/null; http me
200
401
$ as ann hook create url=mailto:ann@lab.invalid
blixard: ...only an admin...
[exit 1]

$ new_vm web 1 users=ann 'check=exec:login hunter2'; blixard start web >/dev/null; as ann kill web >/dev/null
$ blixard sql --csv "select name, user, actor from events where event = 'stopping'" | tail -n 1 | tr -d '\r'
web,root,ann

$ blixard set web owner=ann; mkdir $SCRATCH/saved; blixard plan create nightly dir=$SCRATCH/saved; blixard plan run nightly
blixard: warning: its directory is on the same host as the disks...
blixard: warning: damaged chunks would go unnoticed...
blixard: warning: it has no every=, and no recent backup...
$ as ann cat backups/nightly/list | grep -c hunter2; blixard user set ann role=viewer; as ann cat backups/nightly/list | tail -n 1
1
web@...  2M    -

$ blixard user set ann role=operator within=vms/web; blixard vm create hidden image=tiny publish=8080:80 >/dev/null
$ as ann set web image=tinny; as ann set web publish=8080:80; as ann token issue | wc -l
blixard: ...image 'tinny' was not found
blixard: ...on another VM...
1
[exit 1 1 0]

# A plan runs with the rights of the admin who last changed it.
$ blixard user create boss role=admin --out $SCRATCH/boss.pem >/dev/null; as boss plan set nightly; blixard user disable boss
blixard: warning: plan 'nightly': its runs will fail...'blixard plan set nightly'
blixard: warning: plan 'nightly': its directory...
blixard: warning: plan 'nightly': damaged chunks...
$ blixard token issue boss >/dev/null; as boss whoami; blixard --identity $SCRATCH/boss.pem whoami | head -n 1
blixard: warning: user 'boss' is disabled...
blixard: ...'blixard user enable'...
blixard: warning: ...--identity has no effect...
user root
[exit 1 0]
$ blixard plan run nightly; blixard plan set nightly; blixard plan run nightly; blixard user delete boss
blixard: ...user 'boss' is disabled...
[exit 1 0]
$ clean_up
