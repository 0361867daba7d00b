# The tasks of docs/backups/dump.md. It follows services.sh.
$ export HOME=$SCRATCH/home; blixard volume create data size=32M; up one web mount=data:/data
$ guest web 'echo port=80 >/etc/app.conf; mkdir -p /srv/site /data/site; echo hello >/srv/site/index'
$ guest web 'cd /data/site; echo old >page; touch gone'; blixard snapshot create web monday >/dev/null
$ guest web 'cd /data/site; echo new >page; rm gone; touch added; echo port=81 >/etc/app.conf'
$ mkdir $HOME; blixard plan create nightly dir=$HOME/backups 2>/dev/null; blixard plan run nightly >/dev/null
$ guest web 'rm -r /srv/site'; follow backups/dump.md#put-files-back; guest web 'cat /srv/site/index'
hello
$ follow backups/dump.md#get-a-file-back; cat $HOME/app.conf $HOME/site/index $SCRATCH/output; tar -xOf $HOME/site.tar ./index
port=80
hello
blixard: web@latest is web@2...Z
blixard: web@latest is web@2...Z
port=81
hello
$ follow backups/dump.md#see-what-has-changed
$ documented backups/dump.md#see-what-has-changed | sed -n '/^    blixard:/d; s/^    \([a-z]\)/\1/p' | diff - <(grep -v ^blixard: $SCRATCH/output)
$ follow backups/dump.md#through-the-tree; cat $SCRATCH/output
port=80

# A script must wait for the mount, and end it. The status of diff is 1, because the versions differ.
$ here='s|&$|& trap "kill $!; wait" EXIT; until [ -d ~/dump/backups ]; do sleep 0.1; done|'
$ here+='; s/^diff.*/& || [ $? = 1 ]/'
$ follow backups/dump.md#search-all-versions; cat $SCRATCH/output
ready .../dump
.../dump/backups/2...Z/etc/app.conf:port=81
.../dump/backups/latest/etc/app.conf:port=81
diff .../monday/etc/app.conf .../latest/etc/app.conf
1c1
< port=80
---
> port=81
$ blixard plan delete nightly; clean_up
blixard: warning: no plan saves web any longer...
