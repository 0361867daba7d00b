# A service keeps its state in a share whose client uses another node than the VM's.
$ . $REPOSITORY/tests/transcripts/cluster/kept-service.bash; $REPOSITORY/tests/fixtures/make-container '' '"Cmd": ["sh"]' | blixard image import box - >/dev/null
$ blixard node cordon alpha; blixard launch box web memory=160M "cmd=$(echo $service | sed 's/ while/; while/')" >/dev/null; blixard node undrain alpha
$ keep; blixard kill web >/dev/null; blixard start web >/dev/null; loaded; blixard restart web >/dev/null; loaded
n=10
n=11

# The client returns from a migration only when a restart has begun.
$ kill -STOP $share; blixard migrate web >/dev/null; eventually in_web true; blixard restart web --no-wait >/dev/null
$ eventually has vms/web state starting; kill -CONT $share; cat vms/web/wait; loaded; grep -c 'started before the share' $SCRATCH/share
running
n=12
1

# The share ends under the service.
$ kill $share; wait $share; tail -n 1 $SCRATCH/share
blixard: warning: programs in the guest were still using /site...
