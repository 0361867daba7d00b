# The logs of a VM, copied through a node that does not run it.
$ release() { $REPOSITORY/tests/fixtures/make-container "ln -s busybox bin/sleep" "\"Cmd\": [\"sh\", \"-c\", \"$1\"]" | blixard image import "${@:2}" app - >/dev/null; }
$ release 'exec sleep 9999'; blixard launch app web memory=160M disk=200M node=beta grace=1s >/dev/null 2>&1
$ release 'echo the migration has failed; exit 3' --update; fails blixard update web --rollback 2>/dev/null
$ tar cf - -C vms/web update-output | tar xOf -
the migration has failed

# A running VM's log may grow at any time. That of a stopped VM keeps its time.
$ modified() { stat -c %y vms/web/log; }
$ before=$(modified); guest web 'echo more >/dev/console'; test "$(modified)" != "$before"
$ blixard kill web >/dev/null; before=$(modified); rsync -a vms/web/log $SCRATCH/log; cmp vms/web/log $SCRATCH/log; test "$(modified)" = "$before"
