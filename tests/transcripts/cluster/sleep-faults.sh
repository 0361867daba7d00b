# Continues sleep.sh.

# A request and a connection arrive during the save.
$ lab hold beta memory-saved; lab await; { get site.apps.example & curl -sS 10.98.0.2:8080; wait; } >$SCRATCH/late & eventually sh -c 'ss -tn state syn-sent | grep 8080'; lab release; wait $!; cat $SCRATCH/late
hello
hello

# A backup and a drain leave it asleep, and its port moves with it.
$ falls_asleep site; blixard backup create site $SCRATCH/backups >/dev/null; echo drain >nodes/beta/ctl; eventually has vms/site node gamma; cat vms/site/wait; value vms/site generation
asleep
3
$ eventually has_no_leaks; curl -sS 10.98.0.3:8080; echo undrain >nodes/beta/ctl
hello

# It fails over with its memory.
$ falls_asleep site; lab kill gamma; eventually has vms/site node beta; get site.apps.example; count site; lab start gamma
hello
1

# No client undoes a person's suspend.
$ falls_asleep site; blixard suspend site; get site.apps.example; fails blixard exec -n site -- true; clean_up
blixard: warning: site was asleep, and clients no longer wake it...
site suspended
The VM is not running.
blixard: VM site is suspended; start it with 'blixard start site'
