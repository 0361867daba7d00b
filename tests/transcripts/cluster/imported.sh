# cloud-init configures both cards of a cloud image, and udev names a plugged volume.
$ blixard image import debian $BLIXARD_CLOUD_IMAGE >/dev/null; echo name=back network=10.72.0.0/24 >ipam/new
$ blixard launch debian web memory=512M nic=back,pool=back,ip=10.72.0.5 >/dev/null 2>&1
$ guest web 'ip route | grep -c default; grep -rl 10.72.0.5 /etc/netplan'; eventually busybox ping -c 1 10.72.0.5
1
/etc/netplan/50-cloud-init.yaml
$ blixard volume create data size=64M >/dev/null; ctl web 'attach volume=data'
$ guest web 'mkfs.ext4 -q /dev/disk/by-id/virtio-data; mount /dev/disk/by-id/virtio-data /mnt; umount /mnt'
$ ctl web 'detach volume=data'; ctl web 'remove-nic name=back'; ctl web 'add-nic name=back pool=back ip=10.72.0.9'
$ eventually busybox ping -c 1 10.72.0.9; ctl web kill

# A guest without virtio drivers counts its boots on its disk, which the pause flushes. iPXE gets an address by DHCP.
$ blixard image import ipxe /usr/lib/ipxe/ipxe.iso >/dev/null
$ blixard new vms name=old image=counter memory=128M disk=8M disk-bus=sata nic-model=e1000e cdrom=ipxe >/dev/null
$ for n in 1 2; do ctl old start; eventually grep -a "boot 000$n" vms/old/log; ctl old pause; ctl old kill; done
$ ctl old 'set boot-order=cdrom,disk'; ctl old start; eventually grep -a "net0: $(value vms/old ip)" vms/old/log
$ clean_up
