# Continues container-imports.sh.

# Every form of the image gives the same disk.
$ skopeo copy -q oci:oci:app docker-archive:docker.tar:app:1; gzip docker.tar; same docker.tar.gz
$ skopeo copy -q --dest-compress-format zstd oci:oci:app oci-archive:zstd.tar; same zstd.tar
$ umoci config --image oci:app --tag arm --architecture arm64; push arm; tar -C oci -cf both.tar .; same both.tar member=app
$ jq '.manifests |= (map(.platform = {os: "linux", architecture: (if .annotations[] == "arm" then "arm64" else "amd64" end)}) | reverse)' oci/index.json >index
$ curl -fsS -T index -H 'Content-Type: application/vnd.oci.image.index.v1+json' 127.0.0.1:5000/v2/app/manifests/latest
$ blixard image import own $app; blixard image import --update own $app; fails grep -c 'GET.*manifests' <(tac $SCRATCH/servers.log | sed '/HEAD.*manifests.latest/q'); blixard image rm own
ready
unchanged
0
$ same $app; same $app@sha256:$(sha256sum <index | cut -c -64); push app --format v2s2; same $app:app
$ serve python3 $REPOSITORY/tests/transcripts/cluster/token_registry.py; eventually curl 127.0.0.1:5001
$ echo ann:sesame | blixard secret set login 2>/dev/null; same ${app/5000/5001} secret=login
$ private=${app/5000/5001}; blixard image import own $private secret=login; blixard image import --update own $private:app; blixard image import --update own $app:app; fails blixard image import --update own $private:app; blixard image rm own
ready
unchanged
unchanged
blixard: ...denies access...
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

# The next transcript expects a cluster without operators, in which an upload has no warning.
$ blixard rm users/ann
