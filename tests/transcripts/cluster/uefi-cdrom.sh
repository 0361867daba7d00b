# GRUB reads the CD-ROM through the firmware several times. The kernel checks the last copy.
$ files=/usr/lib/debian-installer/images/12/amd64/text/debian-installer/amd64 root=$SCRATCH/root
$ mkdir -p $root/{iso,fat/efi/boot,iso/debian-installer/amd64/grub}; cp $files/grubx64.efi $root/fat/efi/boot/bootx64.efi
$ mformat -i $root/iso/efi -C -T 16384; mcopy -s -i $root/iso/efi $root/fat/* ::; cp $files/{linux,initrd.gz} $root/iso
$ echo 'linux /linux console=ttyS0; echo reading; for n in 1 2 3 4 5 6; do initrd /initrd.gz; done; boot' >$root/iso/debian-installer/amd64/grub/grub.cfg
$ xorriso -as mkisofs -quiet -r -e efi -no-emul-boot -o $SCRATCH/uefi.iso $root/iso 2>/dev/null
$ blixard image import installer $SCRATCH/uefi.iso >/dev/null
$ blixard launch installer desk memory=768M disk=8M firmware=uefi cdrom=installer --no-wait; eventually grep -a reading vms/desk/log
1
$ for n in {1..10}; do ctl desk pause; ctl desk resume; done; ctl desk suspend; ctl desk start; ctl desk snapshot; blixard migrate desk >/dev/null
$ eventually grep -a 'Run /init' vms/desk/log; grep -a 'error:\|unpacking failed' vms/desk/log; ctl desk eject; ctl desk 'insert image=installer'
[exit 1 0]
$ clean_up
