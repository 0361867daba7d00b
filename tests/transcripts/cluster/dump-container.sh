# A snapshot has the volumes that were mounted then. The mount point of a file= does not pass for that file.
$ for name in old next; do blixard volume create $name size=32M; done; up one web disk=200M mount=old:/data mount=next:/next file=/etc/motd:=Hello 2>/dev/null
$ guest web 'echo old >/data/note; echo new >/next/note'; blixard snapshot create web daily >/dev/null; blixard set web mount=next:/data 2>/dev/null
$ blixard cp web/daily:/data/note -; blixard cp web/daily:/etc/motd -
old
blixard: web/daily: /etc/motd cannot be read: it came from file= or from a secret, which no disk holds
[exit 1]

# A mount follows a snapshot that is replaced.
$ view=$SCRATCH/view; blixard dump web $view >$SCRATCH/log 2>&1 & eventually grep ^ready $SCRATCH/log; cat $view/snapshots/daily/next/note
new
$ guest web 'echo later >/later'; blixard snapshot delete web daily >/dev/null; blixard snapshot create web daily >/dev/null; cat $view/snapshots/daily/later
later
$ kill $!; wait $!

# After a name has passed to another VM, its backups are those of that VM. A backup's whole name still selects it.
$ dir=$SCRATCH/backups; blixard plan create often dir=$dir >/dev/null 2>&1; blixard plan run often >/dev/null; first=$(ls $dir/manifests | grep ^web@)
$ blixard rename web shop >/dev/null; up one web disk=200M 2>/dev/null; blixard plan run often >/dev/null; count() { { echo backups=$1 >&0; wc -l; } <>dump; }
blixard: warning: shop needs a restart for mount=next:/data
$ count web; count shop; blixard cp $first:/later -; blixard cp --from $dir shop:/later -
1
2
later
blixard: invalid arguments: --from copies from backups...
[exit 1]
$ blixard plan delete often 2>/dev/null; clean_up
