# With default checks, a version that never listens fails only after 150 s. A visitor waits for that and the rollback.
$ . $REPOSITORY/tests/transcripts/cluster/updates.bash; copy_program /usr/bin/sqlite3 $SCRATCH/sqlite; echo set domain=localhost >ctl
$ release one; blixard launch notes web memory=160M disk=200M http=80 public=yes check=http:80/cgi-bin/notes >/dev/null 2>&1; blixard start web --healthy
web healthy
$ release deaf --update; blixard update web --rollback --no-wait &>/dev/null; eventually has vms/web update 'checking the new version'
$ eventually grep 'reason .*connection refused' vms/web/health; curl -sS --max-time 600 web.localhost/cgi-bin/notes; value vms/web update-error
one
its check fails: http:80/cgi-bin/notes: connection refused; if it starts slowly, raise check-grace= above 2m; it was rolled back ...
$ clean_up
