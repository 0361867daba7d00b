# Root disks are clones of one copy of the image. The guests count their boots, and a pause flushes the count.
$ boot() { ctl $1 start && eventually grep -a "boot 000$2" vms/$1/log && ctl $1 pause && ctl $1 resume; }
$ for vm in a b; do blixard new vms name=$vm image=counter memory=64M disk=8M $STORAGE >/dev/null; boot $vm 1; done
$ base=vms/$(rbd namespace ls vms | grep -o '^image[^ ]*')/disk; rbd children $base | wc -l; grep ^storage vms/a/status
2
storage shared
storage-name fast
