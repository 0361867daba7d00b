# The tasks of docs/vms/images.md and passthrough.md, on simulated nodes.
$ home=$SCRATCH/home; mkdir -p $home/www; qemu-img create -q -f qcow2 $home/disk.qcow2 8M
$ cp $home/disk.qcow2 $home/www/base.qcow2; (cd $home/www; sha256sum base.qcow2 >SUMS)
$ setpriv --pdeathsig KILL busybox httpd -f -p 10.98.0.1:8000 -h $home/www & disown
$ site=http://10.98.0.1:8000; eventually curl --noproxy '*' -f $site/SUMS
$ here="s|https://example.org|$site|g; s/HASH/$(cut -c -64 $home/www/SUMS)/; s/ssh builder //"
$ follow vms/images.md#catalogue; grep -o '^debian-12 ' $SCRATCH/output; grep -c "^base .*$site" catalogue/list
debian-12 
1

# This entry replaces the vendor's.
$ echo "add name=debian-12 url=$site/base.qcow2 checksums=$site/SUMS" >catalogue/ctl
$ head -c 1M /dev/zero | zstd >$home/disk.raw.zst; follow vms/images.md#import-an-image
$ for name in debian-12 disk base custom; do value images/$name state; done | xargs
ready ready ready ready
$ blixard image import debian $home/disk.qcow2 >/dev/null
$ follow vms/images.md#export-an-image; cmp $home/debian.qcow2 $home/disk.qcow2

$ blixard user create ann role=operator 2>/dev/null; blixard launch tiny home memory=64M node=alpha >/dev/null
$ follow vms/passthrough.md#pass-a-usb-device; value vms/home hostdevs
zigbee
$ follow vms/passthrough.md#add-a-device-on-another-node; grep ^device hostdevs/zigbee/status
device alpha usb=10c4:ea60 held by vms/1
device beta usb=10c4:ea60...
