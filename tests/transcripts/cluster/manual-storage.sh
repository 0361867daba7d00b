# The tasks of docs/storage/snapshots.md.
$ launch web disk=8M
$ follow storage/snapshots.md#take-a-snapshot; grep -c '^before-upgrade' $SCRATCH/output
2
$ follow storage/snapshots.md#revert-to-a-snapshot 1
$ follow storage/snapshots.md#take-snapshots-on-a-schedule; grep -o snapshot-keep=28 vms/web/spec
snapshot-keep=28
$ clean_up
