# setup/lib.sh: what ./run, ./test and ./bench share: saying, installing, building. Sourced by bash.
# shellcheck shell=bash disable=SC2034

# What other programs say is read here; and su(1) leaves PATH as it was.
export LC_ALL=C.UTF-8 PATH="$PATH:/usr/local/sbin:/usr/sbin:/sbin"
if [ -n "${CARGO_TARGET_DIR-}" ]; then export CARGO_TARGET_DIR; CARGO_TARGET_DIR=$(realpath -m "$CARGO_TARGET_DIR"); fi
TARGET=${CARGO_TARGET_DIR:-$PWD/target}

say() { printf '== %s\n' "$*" >&2; }
die() { printf '%s: %s\n' "${0##*/}" "$*" >&2; exit 1; }

# What a node needs to run; what the build and the tests need beside it; what only the benches need.
RUN_PACKAGES="qemu-system-x86 qemu-utils ovmf fuse3 busybox-static ca-certificates cpio gzip zstd lz4 xz-utils kmod iproute2 nftables dnsmasq-base util-linux"
BUILD_PACKAGES="gcc libc6-dev make"
TEST_PACKAGES="flake8 mmdebstrap fdisk openssh-client diod e2fsprogs faketime grub-rescue-pc ipxe nftables shellcheck zsh dash procps python3-venv systemd"
BENCH_PACKAGES="beanstalkd bubblewrap diod grub-rescue-pc libvirt-daemon-system libvirt-clients libvirt-daemon-driver-qemu gcc libfuse3-dev pkg-config etcd-server etcd-client nftables nq task-spooler"

installed() { [ "$(dpkg-query -W -f '${db:Status-Status}' "$1" 2>/dev/null)" = installed ]; }

# need_packages NAME...: installs those that are missing, as root; as an ordinary user says what is missing.
need_packages() {
    local missing=() name
    for name in "$@"; do installed "$name" || missing+=("$name"); done
    [ ${#missing[@]} -gt 0 ] || return 0
    [ "$(id -u)" = 0 ] || die "these packages are missing: ${missing[*]} (as root: apt-get install ${missing[*]})"
    say "installing ${missing[*]}"
    export DEBIAN_FRONTEND=noninteractive
    # A fresh machine may be updating itself.
    local said
    for _ in $(seq 60); do
        said=$(LC_ALL=C apt-get update -qq 2>&1) && break
        [[ $said == *"Could not get lock"* ]] || die "apt-get update failed: $said"
        sleep 5
    done
    # All of them, so that none is removed for another's sake.
    apt_install "$@" || die "apt-get could not install ${missing[*]}: see above"
    for name in "$@"; do installed "$name" || die "apt-get did not install $name: see above"; done
}

# QEMU's packages must be of one version: where one of them came from elsewhere (backports), the versions are made equal.
apt_install() {
    local version names=() name
    if apt-get install -s -qq --no-install-recommends --no-remove "$@" >/dev/null 2>&1; then
        apt-get install -y -qq -o DPkg::Lock::Timeout=600 --no-install-recommends --no-remove "$@" >/dev/null
        return
    fi
    version=$(apt-cache policy qemu-system-x86 | awk '$1 == "Candidate:" { print $2 }')
    for name in "$@"; do case $name in qemu-*) ;; *) names+=("$name") ;; esac; done
    apt-get install -y -qq -o DPkg::Lock::Timeout=600 --no-install-recommends --allow-downgrades \
        "qemu-system-x86=$version" "qemu-utils=$version" "${names[@]}" >/dev/null
}

# The oldest Rust that builds this, as Cargo.toml says.
rust_version() { sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml; }

need_rust() {
    local want have
    want=$(rust_version)
    export PATH="$HOME/.cargo/bin:$PATH"
    # It may be there, and not whole: whoever installed it was interrupted.
    if ! cargo --version >/dev/null 2>&1; then
        need_packages ca-certificates curl
        say "installing Rust with rustup (Debian's own is too old)"
        curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --quiet --profile minimal -c rustfmt -c clippy >&2 ||
            die "Rust $want or newer is needed and rustup could not fetch it: install it by hand, then run this again"
    fi
    have=$(cargo --version | cut -d' ' -f2)
    [ "$(printf '%s\n%s\n' "$want" "$have" | sort -V | head -n 1)" = "$want" ] ||
        die "Rust $want or newer is needed, and this is $have: 'rustup update stable' brings it"
}

# build release|dev: builds the binary and prints its path.
build() {
    local profile=$1 folder=$1
    [ "$profile" = dev ] && folder=debug
    say "building blixard ($profile); the first time takes some minutes"
    cargo build --quiet --locked --profile "$profile" --bin blixard >&2 || die "the build failed: see above"
    printf '%s/%s/blixard\n' "$TARGET" "$folder"
}

# build_guest release|dev [CARGO-FLAG...]: builds the agent for guests, which needs nothing of theirs, and prints its path.
build_guest() {
    local profile=$1 folder=$1
    shift
    [ "$profile" = dev ] && folder=debug
    cargo rustc "$@" --quiet --locked --profile "$profile" --bin blixard-guest -- -C target-feature=+crt-static >&2 ||
        die "the build of the agent for guests failed: see above"
    printf '%s/%s/blixard-guest\n' "$TARGET" "$folder"
}

# Cargo flags for the simulator's build: this crate optimised like its dependencies, with all assertions and the injectable
# bugs. Few codegen units, because each one optimises its own copy of inlined code.
OPTIMISED=(--features mutants --config profile.dev.package.blixard.opt-level=1
    --config profile.dev.package.blixard.incremental=false --config profile.dev.package.blixard.codegen-units=4)

# simulate COMMAND...: runs the simulator with its temporary files in memory.
simulate() {
    if [ -d /dev/shm ] && [ -w /dev/shm ]; then TMPDIR=/dev/shm "$@"; else "$@"; fi
}

is_isolated() { [ "${BLIXARD_ISOLATED-}" = "$(readlink /proc/self/ns/net)" ]; }

# isolate ARGUMENT...: runs this script again in a network namespace that has only loopback, so that neither guests nor
# daemons can reach the network or change the host's firewall. An ordinary user cannot create one, and cannot change the
# firewall either: for them this returns.
isolate() {
    [ "$(id -u)" = 0 ] || return 0
    # shellcheck disable=SC2016 # expanded by the inner shell
    CARGO_NET_OFFLINE=true exec unshare --net bash -c \
        'ip link set lo up && BLIXARD_ISOLATED=$(readlink /proc/self/ns/net) exec "$0" "$@"' "$PWD/${0##*/}" "$@"
}
