# apt upgrades the system from Debian 12 to 13. Alpha then has QEMU 10.0, and beta keeps its copy of 7.2.
$ [ -d /old-root ] || { echo "only a root of tests/tools/roots.sh may be upgraded"; exit; }
$ qemu_of() { "/proc/$(value vms/$1 pid)/exe" --version | grep -oP 'version \K\d+\.\d+'; }
$ launch running disk=8M node=alpha; launch asleep disk=8M node=alpha; launch remote disk=8M node=beta
$ blixard launch live desk memory=256M disk=8M firmware=uefi tpm=yes display=vnc node=alpha --no-wait >/dev/null
$ for vm in running asleep remote desk; do start_counter $vm; ctl $vm 'set node='; done; stamp running old
$ tpm_define desk >/dev/null; tpm_write desk c0ffee00 >/dev/null; ctl desk suspend; ctl asleep suspend
$ ctl running 'snapshot name=warm memory=yes'; blixard fork running/warm name=early expire-volumes=no >/dev/null
$ (cd /; DEBIAN_FRONTEND=noninteractive apt-get dist-upgrade -y --no-install-recommends --no-download >$SCRATCH/apt 2>&1) || tail $SCRATCH/apt
$ eventually grep pc-q35-10.0 nodes/alpha/json; for vm in running early; do echo $(qemu_of $vm) $(count $vm); done
7.2 1
7.2 1

# The new QEMU loads what the old one saved.
$ ctl asleep resume; ctl desk resume; blixard fork running/warm name=late expire-volumes=no >/dev/null; shares_memory late
$ for vm in asleep desk late; do echo $(qemu_of $vm) $(count $vm); done; tpm_read desk
10.0 1
10.0 1
10.0 1
c0ffee00
$ reboot_guest asleep; reboot_guest desk; tpm_read desk; for vm in asleep desk late; do ctl $vm kill; done
c0ffee00

# A process of the old QEMU is adopted, and still takes a volume, a suspend and a revert.
$ lab kill alpha; lab start alpha; eventually blixard volume create data size=8M; ctl early 'attach volume=data'
$ ctl early suspend; ctl early resume; echo $(qemu_of early) $(count early); reboot_guest early; ctl early kill
10.0 2
$ stamp running new; ctl running 'revert name=warm'; echo $(qemu_of running) $(count running); stamps running
10.0 1
: old

# A guest migrates from the old QEMU to the new one, and back.
$ qemu_of remote; for node in alpha beta alpha; do ctl remote "migrate node=$node"; echo $(qemu_of remote) $(count remote); done; reboot_guest remote
7.2
10.0 1
7.2 2
10.0 3

# One that has booted on the new QEMU cannot go to the old one, and runs on.
$ launch recent disk=8M node=alpha; ctl recent 'set node='; start_counter recent; blixard migrate recent beta; count recent
blixard: ...beta cannot run the machine type pc-q35-10.0 (upgrade its QEMU)...
1
[exit 1 0]
$ clean_up
