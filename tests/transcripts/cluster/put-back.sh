# Continues services.sh. A web server and a mail delivery run as the user app, with their files on a volume.
$ . $REPOSITORY/tests/transcripts/cluster/put-back.bash; import_site; blixard volume create data size=32M; up site web disk=200M mount=data:/srv user=app 2>/dev/null
$ fill_site; upload first; deliver first; before=$(listing web); blixard snapshot create web monday >/dev/null
$ blixard plan create nightly dir=$SCRATCH/backups >/dev/null 2>&1; blixard plan run nightly >/dev/null

# Both are deleted and put back, one from the backup and one from the snapshot.
$ guest web 'rm -r /srv/site /srv/mail'; blixard cp -r web@latest:/srv/site web:/srv/; blixard cp -r web/monday:/srv/mail web:/srv/
blixard: web@latest is web@2...Z
$ diff <(echo "$before") <(listing web); upload second; deliver second; guest web 'cd /srv; ls site/uploads mail/new | xargs; /usr/sbin/getcap site/tool'
mail/new: first second site/uploads: first second
site/tool cap_net_bind_service=ep

# A directory that still exists gets its attributes back, and keeps its newer files.
$ guest web 'cd /srv/site; chmod 700 uploads; chown 0:0 . index; echo defaced >index'; blixard cp -r web/monday:/srv/site web:/srv/
$ guest web 'cd /srv/site; cat index; stat -c "%a %u:%g %n" . uploads index; ls uploads | xargs'
hello
750 1000:1001 .
2775 1000:1001 uploads
664 1000:1001 index
first second

# A running guest is a source too, and a failure changes nothing.
$ blixard cp web:/srv/site web:/tmp; blixard cp -r web:/srv/site web:/tmp/copy; blixard cp web/monday:/srv/site/index web:/srv/missing/
blixard: in web: /srv/site is a directory; use -r
blixard: in web: /srv/missing is not a directory; create it, or copy a parent directory
[exit 1 1]
$ diff <(listing web /srv/site) <(listing web /tmp/copy); guest web 'ls -A /srv /tmp | xargs'
/srv: cgi-bin mail site /tmp: copy

# A link comes back as a link, and a file replaces one. Neither changes the file that the present link leads to.
$ guest web 'mkdir /srv/app; cd /srv/app; mkdir 1 2; echo one >1/v; echo two >2/v; ln -s 1 current; echo page >page; touch gone'
$ blixard snapshot create web tuesday >/dev/null; guest web 'cd /srv/app; ln -sfn 2 current; ln -sf 2/v page; rm gone'
$ guest web 'mkdir -p /srv/app/.blixard-cp.0123/tree'; blixard cp -r web/tuesday:/srv/app/{current,page,gone} web:/srv/app
blixard: warning: in web: "current" is a symbolic link, so the copy is a link too, without the data of "1"
$ blixard cp -r web/tuesday:/srv/app/current/. web:/srv/app/3; guest web 'cd /srv/app; readlink current; cat page 2/v 3/v; ls -A' | xargs
1 page two one 1 2 3 current gone page
$ blixard cp -r web/tuesday:/srv/app/1 web:/srv/app/1; blixard cp -r web/tuesday:/srv/app/1 web:/srv/missing/
blixard: warning: in web: the copy is the new /srv/app/1/1; to replace the files of a directory, give its parent as the target
blixard: in web: /srv/missing is not a directory...
[exit 1]

# -a keeps all but the special bits on this machine, in both directions. Any copy keeps a sparse file small.
$ cd $SCRATCH; blixard cp -a web/monday:/srv/site exact; blixard cp -r web:/srv/site plain; stat -c '%a %u:%g %h %y %n' exact/{index,tool}; du -k {exact,plain}/sparse
blixard: warning: the copy lacks a setuid, setgid or sticky bit of ... and 1 more
blixard: warning: the copy lacks the extended attribute "security.capability" of "tool"
664 1000:1001 2 2001-02-03 04:05:06.000000000 ... exact/index
755 0:0 1 ... exact/tool
4	exact/sparse
4	plain/sparse
$ blixard cp -a exact web:/tmp/; blixard cp -r web/monday:/srv/mail - | tar -t | sort | xargs; cd $OLDPWD
./ ./cur/ ./cur/first ./new/ ./new/first ./tmp/
$ guest web 'cd /tmp/exact; stat -c "%a %u:%g %h %n" index; du -k sparse'
664 1000:1001 2 index
4	sparse
$ blixard plan delete nightly 2>/dev/null; clean_up
