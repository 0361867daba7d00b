# No guest boots. Gamma dies, and beta has both the plan and the room.
$ blixard node cordon alpha beta; dir=$SCRATCH/backups; for name in data cache spare late; do new_volume $name 1; done; blixard volume set cache backup=no
$ qemu-img create -q -f qcow2 $SCRATCH/blank 2M; blixard image import blank $SCRATCH/blank >/dev/null
$ blixard new vms name=db image=blank memory=128M disk=2M firmware=uefi tpm=yes >/dev/null; set_byte vms/db 1
$ firmware() { head -c 32 /dev/zero; printf '\060\0\0\0\0\0\0\0%s' $1; }; firmware _FVHvars >$SCRATCH/efivars; firmware _TPMkeys >$SCRATCH/tpm
$ for file in efivars tpm; do cat $SCRATCH/$file >vms/db/$file; done; new_vm proxy 2; new_vm grown 3; ctl db 'attach volume=data'; ctl proxy 'attach volume=cache'; blixard node undrain beta
$ blixard plan create often dir=$dir node=beta keep-last=2; blixard plan run often
blixard: warning: damaged chunks would go unnoticed...
blixard: warning: it has no every=, and no recent backup...
$ set_byte vms/db 4; set_byte volumes/data 5; blixard plan run often; set_byte vms/db 6; set_byte volumes/data 7; ctl grown 'attach volume=late'
$ chunk=$( (head -c 64K /dev/zero | tr '\0' '\5'; cat /dev/zero) | head -c 1M | sha256sum | cut -c -64); rm $dir/chunks/${chunk::2}/$chunk
$ lab kill gamma; eventually has nodes/gamma state lost; blixard backup restore --plan often --missing
blixard: ...'blixard node recover gamma'
[exit 1]
$ echo n | script -qc 'blixard node forget gamma' /dev/null | grep -c -m 1 'blixard node recover'
1
$ blixard node recover gamma --dry-run
vm ...
db ...stranded ...no ...db@...Z ...often ...-
proxy ...stranded ...no ...proxy@...Z ...often ...--unsaved
grown ...stranded ...no ...grown@...Z ...often ...--unsaved
grown: volume 'late' is not in that backup
proxy: ...no backup has volume 'cache'...the option 'unsaved' to 'empty'...
these detached volumes stay on gamma: spare

# Both disks of db come from the older backup, because the newer one lacks a chunk of its volume.
$ blixard node recover gamma --json >$SCRATCH/output
blixard: proxy was not recovered: ...volume 'cache'...
blixard: grown was not recovered: ...volume 'late'...
[exit 1]
$ jq -r '.[] | select(.vm) | "\(.name) \(.state) \(.kept_volumes | join(",")) \(.warnings[0] // "" | test("is missing"))"' $SCRATCH/output; bytes_of vms/db volumes/data
db done db-root-kept,data-kept true
proxy failed  false
grown failed  false
1 1
$ for file in efivars tpm; do blixard cat vms/db/$file | cmp - $SCRATCH/$file; done
$ blixard node recover gamma --vm proxy --unsaved empty | tail -1; blixard node recover gamma --unsaved detach 2>/dev/null | tail -1
proxy is stopped on beta, from proxy@...; kept volumes: proxy-root-kept cache-kept
grown is stopped on beta, from grown@...; kept volumes: ...
$ bytes_of vms/proxy volumes/cache vms/grown; value vms/grown volumes
2 0 3
$ echo n | script -qc 'blixard node forget gamma' /dev/null | grep -c 'kept volumes that are given up.*db-root-kept'
1

# The node returns with the newer data.
$ kept=$(echo {db-root,data,proxy-root,cache,grown-root}-kept late); lab start gamma; for name in $kept; do eventually has volumes/$name state ready; done
$ bytes_of volumes/{db-root-kept,data-kept,cache-kept,late}
6 7 1 1
$ blixard volume set $kept protect=no; value vms/db kept-volumes; blixard volume delete data-kept; value vms/db kept-volumes
db-root-kept data-kept
db-root-kept
$ blixard plan delete often; clean_up
blixard: warning: no plan saves db, proxy...
