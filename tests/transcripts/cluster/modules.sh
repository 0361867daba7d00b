# WireGuard, NFS and CIFS in a container's VM, against real servers on its own loopback.
$ images=$SCRATCH/alpha/images; blixard image import servers $BLIXARD_DOCKER/servers.tar; blixard volume create export size=256M
ready
$ blixard launch servers nas memory=512M mount=export:/export >/dev/null
$ loaded() { guest nas 'cut -d " " -f 1 /proc/modules' | grep -xE 'wireguard|nfsv[34]|cifs|bridge|nf_tables' | sort | xargs; }; loaded | wc -w
0

# A tunnel between two network namespaces.
$ tunnel='cd /tmp; umask 77; wg genkey >a; wg genkey >b; ip netns add far; ip link add near type wireguard; ip link add far type wireguard'
$ tunnel+='; wg set near listen-port 1 private-key a peer $(wg pubkey <b) allowed-ips 192.0.2.2 endpoint 127.0.0.1:2'
$ tunnel+='; wg set far listen-port 2 private-key b peer $(wg pubkey <a) allowed-ips 192.0.2.1; ip link set far netns far'
$ tunnel+='; ip address add 192.0.2.1/24 dev near; ip link set near up; ip -n far address add 192.0.2.2/24 dev far; ip -n far link set far up'
$ guest nas "$tunnel; echo tunnelled >/export/page; ip netns exec far /.blixard/httpd -h /export; /.blixard/wget -qO- 192.0.2.2/page"; loaded
tunnelled
wireguard

# through NAME MOUNT-ARGUMENTS: writes a file through the mount, and compares it with the server's.
$ guest nas 'head -c 300000 /dev/urandom >/tmp/data; chmod 777 /export'
$ through() { guest nas "mount $2 /mnt; cp /tmp/data /mnt/$1; umount -i /mnt; cmp /tmp/data /export/$1"; }
$ echo 'NFS_CORE_PARAM { MNT_Port = 2050; } NFSV4 { Graceless = true; } EXPORT { Export_Id = 1; Path = /export; Pseudo = /export; Protocols = 3, 4; Access_Type = RW; Squash = none; FSAL { Name = VFS; } }' | blixard cp - nas:/tmp/nfs.conf
$ guest nas 'mkdir -p /run/ganesha; { rpcbind; ganesha.nfsd -f /tmp/nfs.conf -L /tmp/nfs.log; } >/dev/null 2>&1'; eventually guest nas 'grep "SERVER INITIALIZED" /tmp/nfs.log'
$ for options in 3,port=2049,mountport=2050,nolock 4.2; do through nfs$options "-i -t nfs -o addr=127.0.0.1,proto=tcp,vers=$options 127.0.0.1:/export"; done; loaded
nfsv3 nfsv4 wireguard

# These dialects sign with HMAC-SHA256 and AES-CMAC, and encrypt with AES-CCM and AES-GCM.
$ printf '[export]\npath = /export\nread only = no\n' | blixard cp - nas:/etc/samba/smb.conf
$ guest nas 'printf "sesame\nsesame\n" | smbpasswd -sa root >/dev/null; mkdir -p /run/samba; smbd'; eventually guest nas 'grep ":01BD .* 0A" /proc/net/tcp'
$ for options in 2.1,sign 3.0,sign 3.0,seal 3.1.1,seal; do through smb$options "-i -t cifs -o ip=127.0.0.1,username=root,password=sesame,vers=$options //127.0.0.1/export"; done; loaded
cifs nfsv3 nfsv4 wireguard

# The log names a driver that tiny lacks, once.
$ for _ in 1 2; do fails guest nas 'ip link add type vcan' 2>/dev/null; done; eventually grep vcan vms/nas/log; grep -o 'blixard: .*module.*[a-z]' vms/nas/log
blixard: the kernel of 'tiny' has no module for rtnl-link-vcan
$ doctor() { blixard doctor --data $SCRATCH/alpha/data --mount $PWD --images $images 2>/dev/null | grep -E '^[a-z]+ +tiny '; }; doctor
ok       tiny         it has the kernel modules of this release

# An older tiny still loads the drivers that it has, and names the remedy for the others.
$ rm $images/tiny/container-modules; blixard restart nas --ready; doctor
nas ready
warning  tiny         'tiny' is too old for Docker, WireGuard, NFS and CIFS in a container's VM
$ guest nas 'ip tuntap add mode tun; head -c 0 /dev/fuse'; fails guest nas 'ip link add type wireguard' 2>/dev/null; eventually grep 'too old' vms/nas/log; grep wireguard vms/nas/log
...blixard: the kernel has no module for rtnl-link-wireguard: this node's 'tiny' is too old ...; run 'blixard image import tiny' on the node...
$ clean_up
