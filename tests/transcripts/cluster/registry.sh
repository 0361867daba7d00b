# Builds the image `app`, which has neither sh nor tar, and serves it for the transcript that follows.
$ mkdir $SCRATCH/build; cd $SCRATCH/build; umoci init --layout oci; umoci new --image oci:app
$ layer() { umoci unpack --image oci:app bundle && (cd bundle/rootfs && eval "$1") && umoci repack --image oci:app bundle && rm -r bundle; }
$ layer 'mkdir -p usr/bin etc srv old/deep; ln -s usr/bin bin; cp /bin/busybox usr/bin; echo hello >srv/index.html; touch old/deep/file'
$ layer 'echo app:x:1000:1001::/srv: >etc/passwd; echo logs:x:7:app >etc/group; chown 1000 srv; ln -s /etc proc'
$ umoci config --image oci:app --config.user app --config.workingdir /srv --config.env 'GREETING=good day' --config.entrypoint busybox $(printf ' --config.cmd %s' httpd -f)
$ echo "{version: 0.1, storage: {filesystem: {rootdirectory: $PWD/registry}}, http: {addr: '127.0.0.1:5000'}}" >registry.yml
$ serve() { setpriv --pdeathsig KILL "$@" >>$SCRATCH/servers.log 2>&1 & disown; }; serve docker-registry serve registry.yml
$ push() { eventually skopeo copy --dest-tls-verify=false "${@:2}" oci:oci:$1 docker://127.0.0.1:5000/app:$1; }; app=oci+http://127.0.0.1:5000/app
