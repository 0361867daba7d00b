# A stand-in for a Windows CD.
$ mkdir -p $SCRATCH/iso; cd $SCRATCH
$ gcc -c -fpic -fno-ident -fno-stack-protector -mno-red-zone $REPOSITORY/tests/fixtures/any-key.c -o any-key.o
$ ld -m i386pep --subsystem 10 -e entry -s any-key.o -o bootx64.efi
$ mformat -i iso/efi -C -T 4096; mmd -i iso/efi ::efi ::efi/boot; mcopy -i iso/efi bootx64.efi ::efi/boot
$ xorriso -as mkisofs -quiet -r -e efi -no-emul-boot -o setup.iso iso 2>/dev/null; cd $OLDPWD; blixard image import setup $SCRATCH/setup.iso >/dev/null

$ blixard launch setup desk os=windows memory=256M disk=8M uuid=1B4E28BA-2FA1-41D2-883F-0016D3CCA427 --no-wait
1
$ eventually grep -a installing vms/desk/log; grep '^\(os\|firmware\|display\|tpm\) ' vms/desk/status; grep -o 'grace=[^ ]*' vms/desk/spec
os windows
firmware uefi
display vnc
tpm yes
grace=10m
$ tr '\0' '\n' </proc/$(value vms/desk pid)/cmdline | grep -o '^\(1b4e28ba.*\|base=localtime\|ide-hd\|e1000e\)' | sort
1b4e28ba-2fa1-41d2-883f-0016d3cca427
base=localtime
e1000e
ide-hd

# Once the disk has data, the prompt times out. The VM keeps running, also under a new daemon.
$ ctl desk kill; qemu-io -c 'write -q -P 1 0 512' $(files_of vms/desk)/disk.qcow2; ctl desk start
$ eventually grep -a 'Time out' vms/desk/log; eventually grep -a 'EFI Internal Shell\|No bootable option' vms/desk/log; lab stop alpha; lab start alpha
$ ctl desk pause; ctl desk resume; value vms/desk state; grep -ac installing vms/desk/log
running
1

# A lost VM returns with the UUID that it had by default.
$ ctl desk kill; ctl desk 'set uuid='; uuid=$(jq -r .uuid vms/desk/json); blixard backup create desk $SCRATCH/backups >/dev/null; blixard delete -f desk
$ blixard backup restore $SCRATCH/backups >/dev/null 2>&1; has vms/desk uuid $uuid
$ clean_up
