#!/usr/bin/env bash
# machine.sh BLIXARD [IMAGES]: prints a cpio archive of the blixard binary and the Debian programs that a node and its
# jobs need, copied from this host. With IMAGES, it also includes systemd, QEMU and the image 'tiny'.
set -euo pipefail
programs="awk bash cat chmod chown cp dash dd env false fusermount3 grep head id ip kill ls mkdir mount mv nice nsenter
    ps rm sed seq setpriv setsid sh sleep sort stat tail tar timeout tr true umount wc"
here=$(dirname "$(readlink -f "$0")")

root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
mkdir -p "$root/usr/bin"
strip -o "$root/usr/bin/blixard" "$1"
if [ $# -gt 1 ]; then
    programs+=" nproc qemu-img qemu-system-x86_64 systemctl"
    units=$root/usr/lib/systemd/system
    mkdir -p "$units" "$root/usr/share" "$root/usr/local/bin"
    mv "$root/usr/bin/blixard" "$root/usr/local/bin/"
    cp /lib/systemd/systemd{,-shutdown} "$root/usr/lib/systemd/"
    # Since Debian 13, this program starts the services.
    [ ! -e /lib/systemd/systemd-executor ] || cp /lib/systemd/systemd-executor "$root/usr/lib/systemd/"
    cp /lib/systemd/system/{*.target,*.slice,systemd-reboot.service} "$units/"
    cp "$here"/../../../packaging/*.service "$units/"
    cp -rL /usr/share/{qemu,seabios} "$root/usr/share/"
    # The TCG accelerator module, at the path where QEMU looks for it. QEMU 10 has it built in.
    (cd /usr/lib && find ./*/qemu -name 'accel-tcg-*.so' -exec cp --parents -t "$root/usr/lib" {} +)
    cp -r "$2/tiny" "$root/usr/share/"
fi
for program in $programs; do
    found=$(type -P "$program") || { echo "$program is not installed: add its package to setup/lib.sh" >&2; exit 1; }
    cp -L "$found" "$root/usr/bin/"
done
{ find "$root/usr" -type f -perm -100 -exec ldd {} + || true; } | grep -o '/[^ ]*\.so[^ :]*' |
    grep -v "^$root" | sort -u |
    while read -r library; do install -D -m 755 "$library" "$root/usr${library#/usr}"; done
cd "$root"
find . -print0 | cpio --null --create --format=newc --quiet
