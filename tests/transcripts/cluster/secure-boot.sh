# A FAT disk with Debian's signed shim, GRUB and kernel. GRUB first tries a copy of the kernel with one byte changed.
$ files=/usr/lib/debian-installer/images/12/amd64/text/debian-installer/amd64 root=$SCRATCH/root
$ mkdir -p $root/efi/boot $root/debian-installer/amd64/grub; cp $files/linux $root; cp $files/linux $root/unsigned
$ printf X | dd of=$root/unsigned bs=1 seek=100000 conv=notrunc status=none
$ cp $files/bootnetx64.efi $root/efi/boot/bootx64.efi; cp $files/grubx64.efi $root/efi/boot
$ printf '%s\n' 'linux /unsigned' 'linux /linux console=ttyS0 rootdelay=999' boot >$root/debian-installer/amd64/grub/grub.cfg
$ mformat -i $SCRATCH/disk -C -T 262144 -F; mcopy -s -i $SCRATCH/disk $root/* ::
$ truncate -s 130M $SCRATCH/disk; blixard image import signed $SCRATCH/disk >/dev/null
$ blixard launch signed safe memory=512M secure-boot=yes tpm=yes node=beta --no-wait
1
$ for text in 'bad shim signature' 'Secure boot enabled' TPMEventLog=; do eventually grep -a "$text" vms/safe/log; done

# The firmware has left address space for a plugged device.
$ eventually grep -a 'Waiting 999' vms/safe/log; blixard volume create data size=8M >/dev/null; ctl safe 'attach volume=data'
$ eventually grep -a '01:01.0: BAR 4.*assigned' vms/safe/log; ctl safe 'detach volume=data'
$ blixard set safe secure-boot=no 2>&1 | grep -c "keep that on"
1

# The remedy for a loader whose signature the firmware does not know.
$ sed 's/GNU GRUB  version/XNU GRUB  version/' $files/grubx64.efi >$SCRATCH/loader; mcopy -o -i $SCRATCH/disk $SCRATCH/loader ::efi/boot/bootx64.efi
$ blixard kill safe >/dev/null; blixard image import unknown $SCRATCH/disk >/dev/null; blixard launch unknown new memory=512M secure-boot=yes --no-wait >/dev/null
$ eventually grep -a 'Access Denied' vms/new/log; blixard kill new >/dev/null; blixard set new secure-boot=no 2>/dev/null
$ cat /usr/share/OVMF/OVMF_VARS_4M.fd >vms/new/efivars; ctl new start; eventually grep -a 'Linux version' vms/new/log; clean_up
