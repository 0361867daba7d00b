# setup/lib.sh: logging, installation and build helpers shared by the top-level scripts. Sourced by bash.
# shellcheck shell=bash disable=SC2034

# Fix the locale, because other programs' output is parsed. Add the sbin directories, because su(1) does not.
export LC_ALL=C.UTF-8 PATH="$PATH:/usr/local/sbin:/usr/sbin:/sbin"
if [ -n "${CARGO_TARGET_DIR-}" ]; then export CARGO_TARGET_DIR; CARGO_TARGET_DIR=$(realpath -m "$CARGO_TARGET_DIR"); fi
TARGET=${CARGO_TARGET_DIR:-$PWD/target}

log() { printf '== %s\n' "$*" >&2; }
die() { printf '%s: %s\n' "${0##*/}" "$*" >&2; exit 1; }

# Debian packages needed to run a node, and in addition to build, for ./test, for ./test all and to benchmark.
RUN_PACKAGES="qemu-system-x86 qemu-utils ovmf fuse3 busybox-static ca-certificates cpio gzip zstd lz4 xz-utils kmod
    bzip2 lzop libarchive-tools iproute2 nftables dnsmasq-base swtpm util-linux e2fsprogs squashfs-tools"
BUILD_PACKAGES="gcc libc6-dev make"
STORAGE_PACKAGES="ceph-common ceph-mgr ceph-mon ceph-osd qemu-block-extra restic"
TEST_PACKAGES="zsh dash procps python3 rsync vim less tmux curl jq socat diod faketime openssh-client git msmtp
    python3-aiosmtpd nginx-light openssl sqlite3 inotify-tools"
SLOW_TEST_PACKAGES="flake8 shellcheck mmdebstrap fdisk grub-rescue-pc ipxe systemd ansible-core $STORAGE_PACKAGES
    python3-venv python3-configobj python3-jinja2 python3-jsonpatch python3-requests python3-yaml
    docker-registry libcap2-bin skopeo umoci gvncviewer tigervnc-viewer xvfb python3-pip pebble caddy rust-coreutils
    mtools python3-matplotlib redis-tools postgresql systemd-journal-remote"
BENCH_PACKAGES="$STORAGE_PACKAGES beanstalkd bubblewrap diod grub-rescue-pc libvirt-daemon-system libvirt-clients
    libvirt-daemon-driver-qemu gcc libfuse3-dev pkg-config etcd-server etcd-client nftables nq task-spooler
    git openssh-sftp-server socat sshfs vde2 curl nginx-light openssl squid wrk caddy linux-perf"

SUPPORTED_SYSTEMS="Debian 12 and 13, on x86-64"

# check_system OS-RELEASE: exits on a system that these scripts cannot serve. Newer releases and derivatives get a
# warning; if one lacks a package, need_packages reports that before anything is built.
check_system() {
    local file=$1 id family version name platform problem=
    # shellcheck disable=SC1090,SC2153 # the file sets these variables
    IFS='|' read -r id family version name < <(
        [ ! -r "$file" ] || . "$file"
        echo "${ID-}|${ID_LIKE-}|${VERSION_ID-}|${PRETTY_NAME:-$(uname -s)}"
    )
    platform=$(uname -sm)
    case $id:$version in
        debian:[0-9] | debian:1[01] | ubuntu:1?.* | ubuntu:2[0-3].*) problem="$name is too old" ;;
        debian:1[23] | ubuntu:24.04) ;;
        *) case " $id $family " in
            *" debian "* | *" ubuntu "*) log "$name is not a supported system; trying it with Debian's package names" ;;
            *) problem="$name does not use Debian's packages" ;;
        esac ;;
    esac
    [ "$platform" = "Linux x86_64" ] || problem="this host is $platform"
    [ -z "$problem" ] || die "$problem. This script works on $SUPPORTED_SYSTEMS; docs/installing.md has other ways"
}

# as_root COMMAND...
as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }

# apt_get ARGUMENT...: sudo clears the environment, so the variables are set after it.
apt_get() { as_root env LC_ALL=C DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 apt-get "$@"; }

is_installed() { [ "$(dpkg-query -W -f '${db:Status-Status}' "$1" 2>/dev/null)" = installed ]; }

# need_packages NAME...: installs the missing packages. Without root or sudo, lists them and exits.
need_packages() {
    local missing=() name
    for name in "$@"; do is_installed "$name" || missing+=("$name"); done
    [ ${#missing[@]} -gt 0 ] || return 0
    log "installing ${missing[*]}"
    as_root true 2>/dev/null ||
        die "installing packages needs root or sudo. As root, run: apt-get install ${missing[*]}"
    # A newly booted host may hold the apt lock for its automatic updates.
    local output
    for _ in $(seq 60); do
        output=$(apt_get update -qq 2>&1) && break
        [[ $output == *"Could not get lock"* ]] || die "apt-get update failed: $output"
        sleep 5
    done
    if [[ " ${missing[*]} " == *" busybox-static "* ]] && is_installed busybox; then replace_busybox; fi
    # Name every package, not only the missing ones, so that apt does not remove one to install another.
    apt_install "$@" || die "apt-get could not install ${missing[*]}: see above"
    for name in "$@"; do is_installed "$name" || die "apt-get did not install $name: see above"; done
}

# The two packages conflict, and the static one provides the other. Nothing else may be removed for it.
replace_busybox() {
    local removed
    removed=$(apt-get install -s --no-install-recommends busybox-static | awk '$1 == "Remv" { print $2 }' | xargs)
    [ "$removed" = busybox ] || die "guests need busybox-static, and apt would remove more than busybox for it: $removed"
    log "replacing busybox with busybox-static"
    apt_get install -y -qq -o DPkg::Lock::Timeout=600 --no-install-recommends busybox-static >/dev/null
}

# apt_install NAME...: QEMU's packages must have the same version. If one came from another source (backports), they
# are all installed at the candidate version of qemu-system-x86.
apt_install() {
    local version names=() name
    if apt-get install -s -qq --no-install-recommends --no-remove "$@" >/dev/null 2>&1; then
        apt_get install -y -qq -o DPkg::Lock::Timeout=600 --no-install-recommends --no-remove "$@" >/dev/null
        return
    fi
    version=$(apt-cache policy qemu-system-x86 | awk '$1 == "Candidate:" { print $2 }')
    for name in "$@"; do case $name in qemu-*) names+=("$name=$version") ;; *) names+=("$name") ;; esac; done
    apt_get install -y -qq -o DPkg::Lock::Timeout=600 --no-install-recommends --no-remove --allow-downgrades \
        "qemu-system-x86=$version" "qemu-utils=$version" "${names[@]}" >/dev/null
}

# need_dashboard_tools: installs the browser, the linter and the type checker. An existing Node.js is kept.
need_dashboard_tools() {
    local stamp=dashboard/node_modules/.installed
    if ! command -v node >/dev/null || ! command -v npm >/dev/null; then need_packages nodejs npm; fi
    if ! command -v "${CHROMIUM:-chromium}" >/dev/null; then
        # Ubuntu has Chromium only as a snap.
        ! grep -qx ID=ubuntu /etc/os-release || die "install Chrome or Chromium, and set CHROMIUM to its path"
        need_packages chromium fonts-dejavu-core
    fi
    cmp -s dashboard/package-lock.json "$stamp" && return
    (cd dashboard && npm ci --loglevel error >&2)
    cp dashboard/package-lock.json "$stamp"
}

# The minimum supported Rust version, from Cargo.toml.
rust_version() { sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml; }

# has_rust VERSION: runs cargo instead of looking for it, because an interrupted installation leaves a broken one.
has_rust() {
    local have
    have=$(cargo --version 2>/dev/null | cut -d' ' -f2)
    [ -n "$have" ] && [ "$(printf '%s\n%s\n' "$1" "$have" | sort -V | head -n 1)" = "$1" ]
}

need_rust() {
    local want
    want=$(rust_version)
    export PATH="$HOME/.cargo/bin:$PATH"
    has_rust "$want" && return
    if cargo --version >/dev/null 2>&1 && command -v rustup >/dev/null; then
        die "Rust $want or newer is required, but this is $(cargo --version): run 'rustup update stable'"
    fi
    need_packages ca-certificates curl
    log "installing Rust with rustup (the distribution's version is too old)"
    curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs |
        sh -s -- -y --quiet --profile minimal -c rustfmt -c clippy >&2 || true
    hash -r
    has_rust "$want" || die "rustup failed: install Rust $want or newer manually, then run this script again"
}

# build dev|test|release: builds blixard and blixard-guest, and prints their directory.
build() {
    local profile=$1 directory
    case $profile in
        # Apart from those of the tests, because a running node starts its helpers from its own file.
        dev) directory=$TARGET/run/debug ;;
        test) directory=$TARGET/debug ;;
        release) directory=$TARGET/release ;;
        *) die "invalid BLIXARD_PROFILE '$profile': expected dev, test or release" ;;
    esac
    [ -e "$directory/blixard" ] || log "the first build takes several minutes"
    log "building blixard ($profile)"
    CARGO_BUILD_BUILD_DIR=$TARGET cargo build --locked --profile "$profile" --bins --target-dir "${directory%/*}" >&2 ||
        die "the build failed: see above"
    printf '%s\n' "$directory"
}

# build_client PROFILE: builds blixard without the node, and prints its directory.
build_client() {
    log "building the client ($1)"
    CARGO_BUILD_BUILD_DIR=$TARGET cargo build --locked --profile "$1" --package blixard --no-default-features \
        --target-dir "$TARGET/client" >&2 || die "the build failed: see above"
    if [ "$1" = release ]; then echo "$TARGET/client/release"; else echo "$TARGET/client/debug"; fi
}

# simulate COMMAND...: runs the simulator with its temporary files in memory.
simulate() {
    if [ -d /dev/shm ] && [ -w /dev/shm ]; then TMPDIR=/dev/shm "$@"; else "$@"; fi
}

is_isolated() { [ "${BLIXARD_ISOLATED-}" = "$(readlink /proc/self/ns/net)" ]; }

# isolate ARGUMENT...: runs this script again in a network namespace that has only loopback, so that neither guests nor
# daemons can reach the network or change the host's firewall. An ordinary user cannot create one, and cannot change the
# firewall either, so without root this function just returns.
isolate() {
    [ "$(id -u)" = 0 ] || return 0
    # shellcheck disable=SC2016 # expanded by the inner shell
    CARGO_NET_OFFLINE=true exec unshare --net bash -c \
        'ip link set lo up && BLIXARD_ISOLATED=$(readlink /proc/self/ns/net) exec "$0" "$@"' "$PWD/${0##*/}" "$@"
}
