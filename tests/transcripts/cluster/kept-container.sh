# Prepares kept-share.sh with a container, whose service has started before its first share.
$ . $REPOSITORY/tests/transcripts/cluster/kept-service.bash; image() { $REPOSITORY/tests/fixtures/make-container "touch $1" '"Cmd": ["sh"]' | blixard image import $1 - >/dev/null; }
$ image box; blixard launch box web memory=160M "cmd=$(echo $service | sed 's/ while/; while/')" >/dev/null; keep; grep -c 'started before the share' $SCRATCH/share
1
$ blixard kill web >/dev/null; image newer; ctl web 'set image=newer'; blixard start web >/dev/null; loaded
blixard: warning: web has no mount=, so the files that it...
n=10
$ forget='blixard-guest forget-share /site'; is_waiting() { grep "^error its service waits for .* forget-share web /site'" vms/web/status; }

# A reboot gives it no time to save, and it loads its file again.
$ in_web "rm /dev/loaded; setsid sh -c 'sleep 1; reboot -f' >/dev/null 2>&1 &"; loaded
n=10

# No client returns to a copy, which therefore does not wait.
$ blixard clone web copy >/dev/null 2>&1; blixard start copy --ready; blixard delete -f copy
copy ready
