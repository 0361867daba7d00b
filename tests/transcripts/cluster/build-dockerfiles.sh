# Each Dockerfile of tests/fixtures/dockerfiles gives the same files in a builder as with its Buildah on this host.
$ . $REPOSITORY/tests/transcripts/cluster/build.bash; start_outside; start_registry; add_ann
$ blixard image import buildah $BLIXARD_BUILDER; blixard cluster set builder-image=buildah
blixard: warning: every operator can boot...
ready
$ $REPOSITORY/tests/fixtures/dockerfiles/make-context $project; for file in $REPOSITORY/tests/fixtures/dockerfiles/*.Dockerfile; do sed "s/REGISTRY/$registry/" $file >$project/${file##*/}; done
$ mkdir $SCRATCH/oci; tar -C $SCRATCH/oci -xf $BLIXARD_BUILDER; umoci raw unpack --image $SCRATCH/oci:buildah $SCRATCH/root >/dev/null 2>&1; mkdir $SCRATCH/root/context
$ list='PATH=/bin; cd /; find app opt usr/local usr/share home -exec stat -c "%N %F %a %u:%g %h" {} + -type f -exec md5sum {} + 2>&- | sed "/ directory /s/ [0-9]*$//" | sort'
$ on_host() { unshare --mount sh -ec 'mount --bind $0 $0; for dir in dev proc sys; do mount --rbind /$dir $0/$dir; done; mount --bind $1 $0/context; shift; exec env -i PATH=/usr/sbin:/usr/bin chroot $0 "$@"' $SCRATCH/root $project sh -ec 'export STORAGE_DRIVER=vfs; buildah build --layers --format docker --isolation chroot --ulimit nproc=1024:1024 --ulimit nofile=1024:1024 --tls-verify=false --creds ann:sesame -f /context/$0.Dockerfile -t $0 /context >&2; chroot $(buildah mount $(buildah from $0)) /bin/sh -c "$1"' $1 "$list" 2>$SCRATCH/steps || cat $SCRATCH/steps >&2; }
$ in_vm() { build $1 . -f $1.Dockerfile memory=512M --cache-size 1G | sed /^ready$/d >&2; blixard run "$list" image=$1 user=root workdir=/work memory=160M --follow; }
$ for file in $project/*.Dockerfile; do name=$(basename $file .Dockerfile); on_host $name >$SCRATCH/expected; in_vm $name >$SCRATCH/actual; if diff $SCRATCH/{expected,actual} >&2 && grep -q '^app/' $SCRATCH/actual; then echo $name; fi; done | xargs
archive arguments copy-from django go here-documents layers nginx node rust
