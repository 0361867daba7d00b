# Continues calls.sh.

# A guest that was suspended before it read its reply is not told done.
$ guest web "mkfifo /go; setsid sh -c '{ echo snapshot name=late memory=yes >&0; cat /go -; } <>/n/blixard/self/call >/reply' >/dev/null 2>&1 &"
$ eventually test -e vms/web/snapshots/late; cat vms/web/wait >/dev/null; { call web suspend; call web resume; } >/dev/null; guest web ': >/go'; eventually guest web 'grep ^unknown /reply'

# A sleeper takes a new spec without waking, resumes as it was, and shuts down.
$ image two "$files; echo 2 >version" "$config"; blixard set web idle=10s; eventually has vms/web state asleep
$ blixard export web | sed 's/A=1/A=2/; s/image=one/image=two/; s/160M/192M/' | blixard apply - >/dev/null 2>&1; cat vms/web/state; value vms/web next-start
asleep
image=two memory=192M env=...
$ guest web 'echo $A $(cat /version)'; call web restart; guest web 'echo $A $(cat /version); echo kept >/data/late'
1 1
done
2 2
$ eventually has vms/web state asleep; call web stop; cat vms/web/state; call web 'delete force=yes'
done
stopped
done
$ eventually qemu-img convert $(files_of volumes/data)/disk.qcow2 $SCRATCH/raw; grep -ao kept $SCRATCH/raw | uniq
kept
$ blixard volume delete data; eventually has_no_leaks
