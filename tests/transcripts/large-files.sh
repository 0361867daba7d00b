# Files that do not fit into a spec. $OTHER is a second, empty cluster.
$ exec 2>&1; tree=$PWD; cd "$SCRATCH"; "$REPOSITORY/tests/fixtures/make-container" 'rm -r bin' '"Cmd": ["a"]' >box.tar
$ blixard image import box box.tar >/dev/null; BLIXARD=$OTHER blixard image import box box.tar >/dev/null
$ head -c 256K /dev/urandom >large; seq 1000 >medium; echo small >small; head -c 257K /dev/zero >huge
$ contents() { blixard cat vms/$1/files | sed -n "s|^file='$2:.*base64=\(.*\)'$|\1|p" | base64 -d; }

# The command uploads all but small files, and the spec has their hashes.
$ blixard new vms name=web image=box memory=64M file=large:/large:640:app:rw file=medium:/medium >/dev/null; blixard set web --file small:/small
$ grep -o '/[a-z]*:[^ =]*=' $tree/vms/web/spec; grep -c $(sha256sum <large | cut -c -64) $tree/vms/web/spec; contents web /large | cmp - large
/large:640:app:rw:sha256=
/medium:sha256=
/small:base64=
1
$ fails blixard set web --file huge:/huge; fails blixard set web --file large:/1 --file large:/2 --file large:/3
blixard: huge: ...256K...
blixard: ...1M together...

# By files alone.
$ { cat medium >&3; read hash <&3; } 3<>$tree/upload; blixard set web file+=/again:$hash; contents web /again | cmp - medium; blixard set web file-=/again

# A spec file names the local files. Only other contents are a difference.
$ echo 'vm name=web image=box memory=64M file=large:/large:640:app:rw file=medium:/medium file=small:/small' >web.blx; blixard diff web.blx
$ head -c 200K /dev/urandom >large; blixard apply web.blx; contents web /large | cmp - large
change vm web: file

# An export has the contents.
$ blixard export web >exported.blx; blixard diff exported.blx; BLIXARD=$OTHER blixard apply exported.blx; BLIXARD=$OTHER contents web /large | cmp - large
create vm web

# So does a backup, also for a cluster that has never had them.
$ head -c 100K /dev/urandom >large; blixard set web --file large:/large; blixard backup create web backups >/dev/null 2>&1; head -qn 1 backups/manifests/* | cut -d ' ' -f 2
blixard: warning: file=/large:640:app:rw of web loses its options; give them again to keep them
4
$ BLIXARD=$OTHER blixard backup restore backups --name copy image=box >/dev/null 2>&1; BLIXARD=$OTHER contents copy /large | cmp - large
$ blixard backup restore "$REPOSITORY/tests/releases/vm-backup-4" image=box >/dev/null 2>&1; contents configured /etc/large | cmp - <(seq 20000)
