# Whiteouts, hard links, owners, capabilities, long names, and entries below a link.
$ layer 'echo 1 >a; ln a b; ln a c; echo x >capable; setcap cap_dac_override,cap_fowner+ep capable; mkfifo pipe; mkdir -p opaque/lower was-dir/x; touch was-file'
$ layer 'rm -r old a was-*; touch was-dir; mkdir -m 1777 was-file; long=$(seq -s é 40); mkdir $long; ln -s /bin/../etc/ absolute; ln -s ../$long/$long $long/$long; install -m 4750 -o 3000000 -g 5 b setuid'
$ mkdir -p raw/{bin,opaque}; touch raw/{bin/linked,opaque/.wh..wh..opq,opaque/upper,opaque/$(seq -s - 50)}
$ add() { tar -C raw -Pcf layer.tar "${@:2}" && umoci raw add-layer --image oci:app --tag $1 layer.tar; }
$ add app bin/linked opaque/upper opaque/.wh..wh..opq opaque/$(seq -s - 50); push app; blixard image import app $app:app
ready
$ blixard cat images/app/data >disk; unsquashfs -q -n -o 1M -d ours disk; umoci unpack --image oci:app theirs
$ describe() { (cd $1 || exit; find . -mindepth 1 -printf '%p %y %m %U %G %n %l\n' -type f -printf '%p %Ts\n' -exec md5sum {} +; getcap -r .) | sort; }
$ diff <(describe ours) <(describe theirs/rootfs); getcap ours/capable
ours/capable cap_dac_override,cap_fowner=ep

# Every form of it gives the same disk.
$ same() { blixard image import other "$@" >/dev/null && blixard cat images/other/data | cmp - disk; local status=$?; blixard rm images/other 2>/dev/null; return $status; }
$ skopeo copy -q oci:oci:app docker-archive:docker.tar:app:1; gzip docker.tar; same docker.tar.gz
$ skopeo copy -q --dest-compress-format zstd oci:oci:app oci-archive:zstd.tar; same zstd.tar
$ umoci config --image oci:app --tag arm --architecture arm64; push arm; tar -C oci -cf both.tar .; same both.tar member=app
$ jq '.manifests |= (map(.platform = {os: "linux", architecture: (if .annotations[] == "arm" then "arm64" else "amd64" end)}) | reverse)' oci/index.json >index
$ curl -fsS -T index -H 'Content-Type: application/vnd.oci.image.index.v1+json' 127.0.0.1:5000/v2/app/manifests/latest
$ same $app; same $app@sha256:$(sha256sum <index | cut -c -64); push app --format v2s2; same $app:app
$ serve python3 $REPOSITORY/tests/transcripts/cluster/token_registry.py; eventually curl 127.0.0.1:5001
$ echo ann:sesame | blixard secret set login; same ${app/5000/5001} secret=login
$ same docker.tar.gz member=app:1; $REPOSITORY/tests/fixtures/make-container : '' | blixard image import web - member=web:latest; blixard rm images/web
ready
$ python3 -c 'import tarfile as t; a = t.open("devices.tar", "w"); i = t.TarInfo("null"); i.type = t.CHRTYPE; a.addfile(i); i.name, i.type, i.linkname = "again", t.LNKTYPE, "null"; a.addfile(i); a.close()'
$ umoci raw add-layer --image oci:app --tag devices devices.tar; push devices; same $app:devices; umoci rm --image oci:devices

# An error about TLS names its remedy.
$ openssl req -x509 -newkey ed25519 -nodes -subj /CN=lab -addext basicConstraints=CA:FALSE -keyout tls.pem -out tls.pem 2>/dev/null
$ serve openssl s_server -www -accept 127.0.0.1:5443 -cert tls.pem; eventually curl -k https://127.0.0.1:5443
$ same docker://127.0.0.1:5000/app; same oci://127.0.0.1:5443/app
blixard: ...oci+http:// for a registry
blixard: ...update-ca-certificates
[exit 1 1]

$ same ${app/5000/5001}; same $app:nothing; same $app:arm; same both.tar; as ann image import other $app
blixard: ...denies access...secret=...
blixard: ...app:nothing was not found...
blixard: ...not for linux/amd64, but for: linux/arm64
blixard: ...member=: app, arm
blixard: ...no permission...
[exit 1 1 1 1 1]
$ bad() { add bad "$@"; push bad; same $app:bad; }; ln -s ../.. raw/up; ln raw/bin/linked raw/hard; truncate -s 2G raw/zeros
$ bad hard --transform 's|^|../|'; bad up bin/linked --transform 's|bin|up|'; bad bin/linked hard --transform 's|bin|..|RS'
blixard: ...leaves the root: "../hard"
blixard: ...leaves the root through a link: "up"
blixard: ...leaves the root: "../linked"
[exit 1 1 1]
$ mkdir bomb; cd bomb; tar -C ../raw -c zeros | zstd >layer; echo '[{"Config": "config", "Layers": ["layer"]}]' >manifest.json
$ printf '{"os": "linux", "architecture": "amd64", "rootfs": {"diff_ids": ["sha256:%064d"]}}' 0 >config; tar -c . | same -
blixard: ...compression bomb
[exit 1]
$ tar -cf layer config; tar -c . | same -; cd ..
blixard: ...sha256:0000...does not match that digest
[exit 1 0]
$ echo damage | dd of=$(find registry -name data -size +500k) seek=9 conv=notrunc status=none; same $app
blixard: ...does not match that digest
[exit 1]
$ blixard image rm app; eventually sh -c "! find $SCRATCH/alpha/data/blobs -type f | grep ."
