# Debian's installer, from an ISO whose menu waits for a key.
$ files=/usr/lib/debian-installer/images/12/amd64/gtk/debian-installer/amd64 root=$SCRATCH/root
$ mkdir -p $root/boot/grub; cp $files/{linux,initrd.gz} $root
$ echo 'menuentry Install { linux16 /linux vga=788; initrd16 /initrd.gz; }' >$root/boot/grub/grub.cfg
$ grub-mkrescue -o $SCRATCH/debian.iso $root 2>/dev/null; blixard image import debian-iso $SCRATCH/debian.iso >/dev/null
$ blixard launch debian-iso desk memory=1G disk=1G node=beta --no-wait
1
$ shows() { sleep 2; cp vms/desk/screen $SCRATCH/screen.png && OMP_THREAD_LIMIT=1 tesseract $SCRATCH/screen.png - | grep "$1"; }
$ eventually shows highlighted; vnc desk key enter
$ PATIENCE=600 eventually shows 'Choose the language'
$ clean_up
