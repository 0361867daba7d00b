$ . $REPOSITORY/tests/transcripts/cluster/names.bash; import_web; echo set domain=apps.example >ctl; echo cordon >nodes/alpha/ctl
$ blixard launch web site memory=160M node=beta ha=restart http=80 publish=8080:80 >/dev/null 2>&1; start_counter site; blixard set site idle=10s node=
blixard: warning: publish=8080:80 opens port 80 to everyone...
$ blixard new vms image=tiny idle=1m >/dev/null; rmdir vms/2
... it cannot sleep: it has no disk to keep its memory with; set disk=

# Nobody wakes it without a login. A hundred requests cause one wake.
$ falls_asleep site; get site.apps.example; blixard list state=asleep | grep -c site; eventually has_no_leaks
This name is private. ...
1
$ blixard set site public=yes; cat $SCRATCH/gamma/n/sync >/dev/null; { get 'site.apps.example/?[1-50]' -Z --no-progress-meter & via=3 get 'site.apps.example/?[1-50]' -Z --no-progress-meter; wait; } | uniq -c | xargs; value vms/site generation
100 hello
2
