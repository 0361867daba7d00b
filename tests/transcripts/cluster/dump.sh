# Ann's container runs on beta with a volume. Everything is read through alpha.
$ as ann volume create data size=32M $STORAGE; as ann launch one web memory=160M disk=200M mount=data:/data node=beta $STORAGE >/dev/null 2>&1
$ here=$SCRATCH/here; mkdir $here; guest web 'echo port=80 >/etc/app.conf; mkdir -p /data/site; cd /data/site; echo old >page; echo x >gone; echo same >"100% $(printf "a\nb")"; head -c 5000000 /dev/urandom >big; ln -s /etc/app.conf conf; ln -s ../../../../etc/passwd users; rm /version'
$ blixard snapshot create web monday >/dev/null; sum=$(guest web 'md5sum </data/site/big')

# The edit keeps the size and the time. The plan's directory is on beta.
$ guest web 'cd /data/site; cp -p page /dev/time; echo new >page; touch -r /dev/time page; rm gone /dev/time; echo port=81 >/etc/app.conf; touch added'
$ blixard plan create nightly dir=$SCRATCH/backups node=beta >/dev/null 2>&1; blixard plan run nightly >/dev/null
$ as ann cp web/monday:/data/site/conf -; blixard cp -r web/monday:/data/site $here; cat $here/site/{page,100*}; [ "$(md5sum <$here/site/big)" = "$sum" ]
port=80
old
same
$ as ann cp web/monday:/version web/monday:/data web/monday:/etc/app.conf $here; cat $here/app.conf
blixard: web/monday: /version: no such file or directory
blixard: web/monday:/data is a directory; use -r
port=80
[exit 1 0]
$ as ann changes web/monday web@latest
blixard: web@latest is web@2...Z
added    /data/site/added
removed  /data/site/gone
modified /data/site/page
modified /etc/app.conf
$ as ann operation list 2>&1 >/dev/null
blixard: readers of snapshots and backups:
version ...
web/monday ... ann ... alpha ... idle ...
web@...Z ... ann ... alpha ... idle ...

# A listing of the mount starts no reader. Links stay inside their version.
$ blixard dump web $here/dump >$here/log 2>&1 & eventually grep ^ready $here/log; ls $here/dump/*; grep -c root operations/readers
.../backups:
2...Z
latest
...
.../snapshots:
monday
1
$ (cd $here/dump; cat snapshots/*/data/site/conf; grep -c app: snapshots/monday/data/site/users; grep port backups/latest/etc/app.conf; diff -r --no-dereference -x conf -x users snapshots/monday/data/site $here/site)
port=80
1
port=81
$ fails touch $here/dump/snapshots/monday/new 2>/dev/null; kill $!; wait $!; ls $here/dump

# Only the owner reads them.
$ as bob cp web/monday:/etc/app.conf -; as bob cp web@latest:/etc/app.conf -; as bob cat operations/readers | wc -l
blixard: no permission to read the disks of vm web: it belongs to 'ann'
blixard: the backup 'web@latest' was not found in your plans...
1
[exit 1 1 0]

# A reader holds up no removal. Backups outlast their VM, also in a directory of the client.
$ blixard snapshot delete web monday >/dev/null; fails as ann cp web/monday:/etc/app.conf - 2>/dev/null; clean_up
$ as ann cp web@latest:/data/site/page -; as bob cp --from $SCRATCH/backups volume_data@latest:/site/big - | md5sum | grep -cxF -- "$sum"
blixard: web@latest is web@2...Z
new
blixard: volume_data@latest is volume_data@2...Z
1
$ blixard plan delete nightly; lab stop alpha; lab qemu alpha; echo "[$REPLY]"; lab start alpha; eventually has_no_leaks
[]
