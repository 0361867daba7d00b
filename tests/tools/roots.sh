# tests/tools/roots.sh: other Debian systems, as directories in which this host's test executables run. Sourced by bash,
# after testing.sh. Needs root.
# shellcheck shell=bash disable=SC2086 # lists of packages

ROOTS=$TARGET/roots

# in_root NAME COMMAND...: the command may be a function of these scripts.
in_root() { tests/tools/enter-root "$ROOTS/$1" "${@:2}"; }

# Mounts below a root exist only in the namespace of tests/tools/enter-root.
remove_root() { rm -rf --one-file-system "${ROOTS:?}/$1"; }

# make_clean_root NAME RELEASE: a system with apt, which reaches and trusts the same servers as this host.
make_clean_root() {
    local root=$ROOTS/$1.partial
    need_packages mmdebstrap
    remove_root "$1"
    remove_root "$1.partial"
    mkdir -p "$ROOTS"
    bootstrap_debian "$2" "$root" --include=mount
    debian_sources "$2" > "$root/etc/apt/sources.list"
    cp -rL --parents /etc/hosts /usr/local/share/ca-certificates "$root"
    [ ! -d /etc/apt/mirrors ] || cp -r /etc/apt/mirrors "$root/etc/apt"
    echo force-unsafe-io > "$root/etc/dpkg/dpkg.cfg.d/unsafe-io"
    # Packages must not start their services.
    printf '#!/bin/sh\nexit 101\n' > "$root/usr/sbin/policy-rc.d"
    chmod +x "$root/usr/sbin/policy-rc.d"
    mv "$root" "$ROOTS/$1"
}

# Debian 13 with what a node and a transcript need.
make_debian_13_node() {
    [ -d "$ROOTS/debian-13" ] || make_clean_root debian-13 trixie
    in_root debian-13 need_packages $RUN_PACKAGES procps
    in_root debian-13 make_tiny
}

# The same system with all test tools, and with guest images from its own packages.
make_debian_13() {
    make_debian_13_node
    in_root debian-13 install_slow_test_tools
    in_root debian-13 make_fixtures
}

# A copy of that with the QEMU of Debian's backports.
make_qemu_11() {
    make_debian_13
    remove_root qemu-11
    cp -a "$ROOTS/debian-13" "$ROOTS/qemu-11"
    in_root qemu-11 install_backported_qemu
}

install_backported_qemu() {
    sed -n 's/ trixie / trixie-backports /p' /etc/apt/sources.list > /etc/apt/sources.list.d/backports.list
    apt_get update -qq
    apt_get install -y -qq --no-install-recommends -t trixie-backports \
        qemu-system-x86 qemu-utils qemu-block-extra > /dev/null
    qemu-system-x86_64 --version | grep 'version 11\.' || die "Debian's backports no longer have QEMU 11"
}

# Debian 12, which can be upgraded to Debian 13 without a network.
make_qemu_upgrade() {
    [ "$(host_release)" = bookworm ] ||
        die "this needs a Debian 12 host: programs built on a newer one do not run there"
    make_clean_root qemu-upgrade bookworm
    in_root qemu-upgrade need_packages $RUN_PACKAGES procps grub-pc-bin grub-efi-amd64-bin mtools xorriso
    in_root qemu-upgrade make_tiny
    in_root qemu-upgrade download_upgrade
}

download_upgrade() {
    # QEMU looks for its modules and firmware relative to its program.
    mkdir /opt/old-qemu
    env -C /usr cp -a --parents bin/qemu-system-x86_64 lib/x86_64-linux-gnu/qemu share/{qemu,seabios} /opt/old-qemu
    sed -i 's/ bookworm/ trixie/' /etc/apt/sources.list
    apt_get update -qq
    apt_get dist-upgrade -y -qq --no-install-recommends --download-only > /dev/null
}

# run_in_fresh_clone: README's first command, on a Debian 13 that has only apt and Rust.
run_in_fresh_clone() {
    make_clean_root first-run trixie
    git clone --quiet . "$ROOTS/first-run/srv/blixard"
    in_root first-run env -u CARGO_TARGET_DIR -u BLIXARD_IMAGES /srv/blixard/run --once
    remove_root first-run
}
