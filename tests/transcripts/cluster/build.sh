# An operator on another host builds a service, works on it in a share, and updates it.
$ . $REPOSITORY/tests/transcripts/cluster/build.bash; start_outside; start_registry; add_ann
$ cp -r $REPOSITORY/tests/fixtures/project/. $project; sed -i "s/REGISTRY/$registry/" $project/Dockerfile
$ try_build app .; grep -c 'cluster set builder-image=buildah' $SCRATCH/steps
1
[exit 1 0]
$ here="s|oci://.*|$BLIXARD_BUILDER|" follow containers/building.md#provide-the-builders-image; value . builder-image
buildah

# The names of her builder are taken, and the stranger's VM stays as it is.
$ as bob vm create builder-ann image=buildah tags=builder >/dev/null; printf token | "${ann[@]}" secret set npm
$ build app . --build-arg RELEASE=1 --secret id=npm memory=512M --cache-size 1G; cat vms/builder-ann/state; value vms/builder-ann-2 owner
ready
defined
ann
$ value images/app users; value images/app volumes; value images/app health-check | grep -c wget; as bob launch app stolen
ann
/data
1
blixard: ...permission...
[exit 1]

# The service has her directory from its first instruction, and writes there as its own user.
$ echo 7 >$project/site/visits; "${ann[@]}" launch app dev memory=160M -v ./site:/site >/dev/null 2>$SCRATCH/dev & dev=$!
$ eventually grep Ctrl-C $SCRATCH/dev; value vms/dev awaited-shares; echo edited >$project/site/index.html; eventually eval 'page_of dev index.html | grep edited'
/site
$ kill $dev; wait $dev; cat vms/dev/state $project/site/visits; grep -c 'blixard share ./site dev:/site --keep' $SCRATCH/dev
stopped
8
1

# The first stage comes from the cache. The secret and the ignored file are in no image.
$ "${ann[@]}" volume create data size=16M; "${ann[@]}" launch app web memory=160M mount=data:/data check=image check-every=2s >/dev/null 2>&1; before=$(page_of web built)
$ page_of web index.html; page_of web release; guest web 'ls /site; ls -A /run/secrets 2>/dev/null || :' | xargs
original
1 had a secret of 5 bytes
built index.html release visits
$ build app . --build-arg RELEASE=1 --secret id=npm; "${ann[@]}" update web --rollback 2>/dev/null; page_of web index.html; test "$before" = "$(page_of web built)"
updated
web updated
edited
$ eventually has vms/builder-ann-2 state asleep
