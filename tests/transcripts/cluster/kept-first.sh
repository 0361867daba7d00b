# A share that waits is mounted before the first start of the entry point, which lives in it.
$ . $REPOSITORY/tests/transcripts/cluster/kept-service.bash; echo "$service" >$site/serve
$ $REPOSITORY/tests/fixtures/make-container 'mkdir srv; ln -s srv site' '"Cmd": ["sh", "/site/serve"]' | blixard image import box - >/dev/null; blixard vm create web image=box memory=160M >/dev/null
$ blixard share $site web:/site --keep >$SCRATCH/share 2>&1 & share=$!; eventually has vms/web awaited-shares /site; ! blixard export | grep /site

# The VM dies during the first mount.
$ kill -STOP $share; blixard start web >/dev/null; eventually grep '^error its service waits .*forget-share web /site' vms/web/status; kill -CONT $share; blixard kill web >/dev/null
$ blixard start web --ready; loaded; blixard stop web; cat $site/todo
web ready
n=10
web stopped
11

# A copy does not wait. One command ends the wait of a VM that is off, also for the guest's own record.
$ blixard clone web copy >/dev/null 2>&1; fails grep awaited vms/copy/status; blixard delete -f copy
$ eventually grep again $SCRATCH/share; kill $share; wait $share; blixard start web --ready --timeout 25s 2>&1 | grep -c 'timed out.*forget-share'; blixard kill web >/dev/null
1
[exit 1 0]
$ blixard vm forget-share web /site; blixard set web 'cmd=sleep 1d' 2>/dev/null; blixard start web --ready; fails grep awaited vms/web/status; in_web 'touch /site/own'
web ready

# A mount that the guest refuses leaves no record.
$ blixard share $site web:/etc/passwd --keep; fails grep awaited vms/web/status
blixard: the guest cannot mount the directory...
[exit 1 0]
$ blixard launch box other -d -v $site:/site; blixard launch box other -v $site/missing:/site; test ! -e vms/other
blixard: ...leave out -d...
blixard: cannot share ...
[exit 1 1 0]
