# Adds the image `live`, which is `tiny` behind a boot loader, for the transcript that follows.
$ mkdir -p $SCRATCH/root/boot/grub; cp $BLIXARD_IMAGES/tiny/initrd $SCRATCH/root
$ package=$(ls -v $BLIXARD_IMAGES/.cache/linux-image-*-cloud-*.deb | tail -n 1)
$ dpkg-deb --fsys-tarfile $package | tar -xO --wildcards './boot/vmlinuz-*' >$SCRATCH/root/kernel
$ echo 'linux /kernel console=ttyS0 quiet; initrd /initrd; boot' >$SCRATCH/root/boot/grub/grub.cfg
$ grub-mkrescue -o $SCRATCH/live.iso $SCRATCH/root 2>/dev/null; blixard image import live $SCRATCH/live.iso >/dev/null
