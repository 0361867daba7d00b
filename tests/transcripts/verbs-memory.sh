# The commands that need saved memory, and so a real guest. `./soak commands-COMMIT` runs them with that release's program.
$ exec 2>&1; blixard() { "$COMMAND" "$@"; }
$ blixard launch tiny web memory=128M disk=8M; blixard suspend web; blixard stop web; blixard resume web
1
web suspended
web suspended
web running
$ echo kept | blixard cp - web:/tmp/file; blixard snapshot create web warm --memory; blixard fork web/warm --count 2 name=ci
warm
2
3
$ blixard exec -n ci-1 cat /tmp/file; blixard cp ci-2:/tmp/file -; blixard delete --force ci-1 ci-2
kept
kept
$ blixard snapshot rm web warm; blixard snapshot create web bad --memory; echo damage >>$(echo $DATA/vms/1/*.memory)
bad
$ blixard fork web/bad --count 2; blixard list --json | jq length
blixard: ...it is damaged...the forks are deleted
1
[exit 1 0]
