# Continues container-imports.sh, with hostile and damaged layers.
$ bad() { add bad "$@"; push bad; same $app:bad; }; ln -s ../.. raw/up; ln raw/bin/linked raw/hard; truncate -s 2G raw/zeros
$ bad hard --transform 's|^|../|'; bad bin/linked hard --transform 's|bin|..|RS'
blixard: ...leaves the root: "../hard"
blixard: ...leaves the root: "../linked"
[exit 1 1]

# As in Linux, a link above the root leads to the root.
$ add above up bin/linked --transform 's|bin|up|'; push above; blixard image import above $app:above; blixard cat images/above/data >above; unsquashfs -l -o 1M above | grep -x squashfs-root/linked; blixard rm images/above
ready
squashfs-root/linked
$ mkdir bomb; cd bomb; tar -C ../raw -c zeros | zstd >layer; echo '[{"Config": "config", "Layers": ["layer"]}]' >manifest.json
$ printf '{"os": "linux", "architecture": "amd64", "rootfs": {"diff_ids": ["sha256:%064d"]}}' 0 >config; tar -c . | same -
blixard: ...compression bomb
[exit 1]
$ tar -cf layer config; tar -c . | same -; cd ..
blixard: ...sha256:0000...does not match that digest
[exit 1 0]
$ echo damage | dd of=$(find registry -name data -size +500k) seek=9 conv=notrunc status=none; same $app:app
blixard: ...does not match that digest
[exit 1]
$ blixard image rm app; eventually sh -c "! find $SCRATCH/alpha/data/blobs -type f | grep ."
