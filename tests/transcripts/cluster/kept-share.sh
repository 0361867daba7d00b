# The service of web keeps its state in a share. A command also gets its signal before the VM stops.
$ mkdir -p $SCRATCH/job; env -C $SCRATCH/job blixard cpu -n web -- sh -c 'trap "sleep 1; touch ended; exit" TERM; touch began; while :; do sleep 1; done' 2>/dev/null & eventually test -e $SCRATCH/job/began
$ blixard stop web; wait $! || :; cat $site/todo; ls $SCRATCH/job | xargs
web stopped
11
began ended
$ blixard start web >/dev/null; loaded; blixard restart web >/dev/null; loaded
n=11
n=12

# The daemon restarts. The service keeps its working directory, through which it saves in the next step.
$ eventually sh -c "tail -n 1 $SCRATCH/share | grep ^ready"; before=$(wc -l <$SCRATCH/share); since() { tail -n +$((before + 1)) $SCRATCH/share; }
$ is_back() { since | grep ^ready; }; lab stop alpha; lab start alpha; eventually is_back; ! since | grep 'new mount'

# The host shuts down, which also signals the client. After the boot, the service waits for a new one.
$ echo stopping >$SCRATCH/system-state; kill $share; lab stop alpha; wait $share; rm $SCRATCH/system-state; cat $site/todo
13
$ lab start alpha; eventually is_waiting; in_web 'test ! -e /dev/loaded'; keep; loaded; ! grep 'started before' $SCRATCH/share
n=13

# The client ends while the VM is off. The guest can give the share up, and then has its own directory.
$ blixard stop web >/dev/null; eventually grep again $SCRATCH/share; kill $share; wait $share; grep -c "blixard vm forget-share web /site'" $SCRATCH/share
1
[exit 1 0]
$ blixard start web >/dev/null; eventually is_waiting; in_web "$forget"; eventually in_web 'grep -x n= /dev/loaded'; in_web 'touch /site/own'

# A share that has ended is not awaited.
$ keep; grep -c 'service has started before the share' $SCRATCH/share
1
$ kill $share; wait $share; blixard kill web >/dev/null; blixard start web >/dev/null; eventually in_web 'test -s /dev/loaded'; cat $site/todo
14
