# Continues build.sh.
$ builder=builder-ann-2; again() { build app . --build-arg RELEASE=1 --secret id=npm "$@"; }; again
unchanged

# A failed or interrupted build leaves the image, and no process.
$ old=$(value images/app sha256); printf 'FROM %s\nRUN %s\n' $registry/base:1 'touch /context/x || exit 3' >$SCRATCH/failing
$ try_build app . -f $SCRATCH/failing; grep -c 'STEP "RUN touch' $SCRATCH/steps; tail -n 1 $SCRATCH/steps
1
blixard: image 'app': the build has failed, and nothing was imported
[exit 1 0]
$ printf 'FROM %s\nRUN %s\n' $registry/base:1 'echo be""gun; sleep 1234' >$project/Slow; "${ann[@]}" image build app -f Slow "${pulls[@]}" 2>$SCRATCH/slow & slow=$!
$ eventually grep begun $SCRATCH/slow; printf 'FROM app\nRUN touch /tmp/other\n' | build other -f -; kill $slow; wait $slow 2>/dev/null || :
ready
$ eventually guest $builder '! /.blixard/ps | grep -e "[b]uildah" -e "[s]leep 1234"'; has images/app sha256 $old

# An edited here-document runs again.
$ here_document() { printf 'FROM app\nARG A=1\nRUN <<END\necho %s >/tmp/word\nEND\n' $1 | build other -f -; }; here_document one; here_document two
updated
updated

# Two builds of one image take turns.
$ echo twice >$project/site/index.html; again >$SCRATCH/first & again >$SCRATCH/second; wait $!; sort $SCRATCH/{first,second} | xargs
unchanged updated

# Another user's image is not replaced, and the builder follows egress=.
$ env -C $project blixard image build app; as bob image build app $project
blixard: image 'app': it belongs to user 'ann'...
blixard: image 'app': it belongs to user 'ann'...
[exit 1 1]
$ try_build other . -f $SCRATCH/failing --pull egress=api.example; fails grep 'RUN touch' $SCRATCH/steps; "${ann[@]}" set $builder egress=
blixard: warning: this lifts egress=...
[exit 1 0]

# A full cache is emptied, and a step that fills it names the remedy.
$ printf 'FROM %s\nRUN %s\n' $registry/base:1 'dd if=/dev/zero of=/large bs=1M' >$SCRATCH/large; try_build other . -f $SCRATCH/large; tail -n 1 $SCRATCH/steps
blixard: image 'other': ...'blixard delete -f --volumes builder-ann-2' empties it...
[exit 1 0]
$ printf 'FROM %s\nRUN --mount=type=cache,target=/c %s\n' $registry/base:1 'dd if=/dev/zero of=/c/large bs=1M count=780' >$SCRATCH/large; build other . -f $SCRATCH/large
updated
$ again; grep -c 'starts with an empty one' $SCRATCH/steps
updated
1

# The next builder takes the cache of a deleted one.
$ "${ann[@]}" delete -f $builder 2>/dev/null; again memory=512M; blixard volume list | grep -c buildah
unchanged
1
