# tests/tools/testing.sh: the steps that ./test and ./soak share. Sourced by bash, after lib.sh.
# shellcheck shell=bash disable=SC2034

export BLIXARD_STARTED=${BLIXARD_STARTED:-$EPOCHSECONDS}
export BLIXARD_IMAGES=$TARGET/images
export BLIXARD_CLOUD_IMAGE=$TARGET/cloud/debian.qcow2
export BLIXARD_BUILDER=$TARGET/builder.tar
# As root every test can run, so a skip is a failure. An ordinary user sees the skips.
if [ "$(id -u)" = 0 ]; then export BLIXARD_NO_SKIP=1; fi
SIMULATOR=$TARGET/debug/examples/sim
TEST_BINARIES=$TARGET/test-binaries.json

print_duration() { printf '%d min %02d s' $(($1 / 60)) $(($1 % 60)); }

# phase NAME COMMAND...: runs the command and prints how long it took.
phase() {
    local name=$1 started=$SECONDS
    shift
    log "$name"
    "$@"
    log "$name: $(print_duration $((SECONDS - started)))"
}

# in_background COMMAND...: starts the command in its own process group, which is killed when this script exits. Its
# output is buffered until await_background, so that it does not mix with the foreground output.
in_background() {
    background_log=$(mktemp "$TARGET/background.XXXXXX")
    set -m
    "$@" < /dev/null > "$background_log" 2>&1 &
    background=$!
    set +m
    trap 'kill -- "-$background" 2>/dev/null; rm -f "$background_log"' EXIT
}

await_background() {
    local status=0
    wait "$background" || status=$?
    trap - EXIT
    cat "$background_log" >&2
    rm "$background_log"
    return "$status"
}

install_test_tools() {
    # shellcheck disable=SC2086 # lists of packages
    need_packages $RUN_PACKAGES $BUILD_PACKAGES $TEST_PACKAGES
    need_rust
    if ! cargo nextest --version >/dev/null 2>&1; then
        log "installing cargo-nextest"
        cargo install --quiet --locked cargo-nextest
    fi
    cargo fetch --quiet --locked
    mkdir -p "$TARGET"
}

install_slow_test_tools() {
    install_test_tools
    # shellcheck disable=SC2086 # a list of packages
    need_packages $SLOW_TEST_PACKAGES
    need_dashboard_tools
}

make_tiny() { guest-image/make-tiny "$BLIXARD_IMAGES" "$TARGET/debug/blixard-guest"; }

make_fixtures() {
    tests/fixtures/make-cloud-image "$BLIXARD_CLOUD_IMAGE"
    tests/fixtures/make-builder "$BLIXARD_BUILDER"
    tests/fixtures/make-cloud-init "$TARGET"
    tests/fixtures/make-peer "$BLIXARD_IMAGES"
    tests/fixtures/make-python "$TARGET"
    tests/fixtures/make-prometheus "$TARGET"
    tests/fixtures/conda-install "$TARGET" coreutils cat
    command -v tofu >/dev/null || tests/fixtures/conda-install "$TARGET" opentofu tofu
}

host_release() { sed -n 's/^VERSION_CODENAME=//p' /etc/os-release; }

# debian_sources RELEASE: prints this host's Debian mirrors as a sources.list for that release.
debian_sources() {
    # shellcheck disable=SC2016 # apt expands these
    apt-get indextargets --format 'deb $(REPO_URI) $(RELEASE) $(COMPONENT)' 'Identifier: Packages' 'Origin: Debian' |
        sed "s/ $(host_release)/ $1/" | sort -u | grep . ||
        die "apt has no lists of Debian's packages: run apt-get update on a Debian host"
}

# bootstrap_debian RELEASE ROOT ARGUMENT...: installs a minimal system. The arguments go to mmdebstrap.
bootstrap_debian() {
    local release=$1 root=$2 sources output
    sources=$(debian_sources "$release")
    apt-config dump | sed -nE '/^Acquire::(Check-|https?::Proxy)/p' > "$root.apt.conf"
    output=$(unshare --mount mmdebstrap --mode=root --variant=apt --aptopt="$root.apt.conf" --dpkgopt=force-unsafe-io \
        "${@:3}" "$release" "$root" - <<< "$sources" 2>&1) ||
        die "mmdebstrap failed: $(tail -n 30 <<< "$output")"
    rm -f "$root.apt.conf" "$root"/etc/apt/sources.list.d/* "$root/etc/dpkg/dpkg.cfg.d/99mmdebstrap"
}

# make_newer_package DEB DIR NEWER: unpacks a package into DIR, and packs it again with a higher version.
make_newer_package() {
    dpkg-deb --raw-extract "$1" "$2"
    sed -i '/^Version:/s/$/+1/' "$2/DEBIAN/control"
    dpkg-deb -Znone --build "$2" "$3" > /dev/null
}

# This builds the programs and the simulator too.
build_test_binaries() {
    cargo nextest list --locked --workspace --list-type binaries-only --message-format json > "$TEST_BINARIES"
}

# Everything that needs the network or the compiler.
build_for_tests() {
    in_background phase fixtures make_fixtures
    phase "building" build_test_binaries
    await_background
    make_tiny
}

run_tests() { cargo nextest run --binaries-metadata "$TEST_BINARIES" "$@"; }

# run_and_check_tests ARGUMENT...: also fails if they leave something behind.
run_and_check_tests() {
    watch_for_leftovers
    run_tests "$@"
    check_leftovers
}

watch_for_leftovers() {
    # Tests keep all their files below TMPDIR. It is short, because the path of a Unix socket is limited to 107 bytes.
    TMPDIR=$(mktemp -d /tmp/blx.XXXXXX)
    chmod 755 "$TMPDIR" # some tests run a node as an ordinary user
    export TMPDIR
    export NODE_DISABLE_COMPILE_CACHE=1 # Node.js 22 would leave one in TMPDIR
    leftovers_before=$(tests/tools/leftovers)
}

check_leftovers() {
    local after
    after=$(tests/tools/leftovers)
    if [ "$leftovers_before" != "$after" ] || [ -n "$(ls -A "$TMPDIR")" ]; then
        diff <(printf '%s\n' "$leftovers_before") <(printf '%s\n' "$after") >&2 || true
        ls -lA "$TMPDIR" >&2
        die "the tests left something behind: see above"
    fi
    rmdir "$TMPDIR"
}
