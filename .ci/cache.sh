# .ci/cache.sh: keeps compiled third-party crates between runs of CI. Sourced by bash, after lib.sh.
#
# Callers ignore a failure of these functions, which turns set -e off in them. So each step checks its own status.
# shellcheck shell=bash

CACHE=${XDG_CACHE_HOME:-~/.cache}/blixard-ci

# Cargo still checks each restored crate, so the key only decides when the archive is replaced.
cache_archive() {
    local key
    key=$({
        PATH=~/.cargo/bin:$PATH rustc -vV &&
            cat Cargo.toml Cargo.lock tests/madsim/Cargo.lock .cargo/config.toml .ci/run .ci/cache.sh
    } | sha256sum) || return
    echo "$CACHE/${key::16}.tar.zst"
}

# Creates $TARGET, unless the archive is missing or damaged.
restore_dependencies() {
    local archive
    archive=$(cache_archive) && [ -e "$archive" ] && mkdir -p "$TARGET" || return
    if ! tar --zstd -xf "$archive" -C "$TARGET"; then
        # Cargo would trust a truncated library.
        rm -rf "$TARGET" "$archive"
        return 1
    fi
    log "restored the dependencies from $archive"
}

save_dependencies() {
    local archive partial=$CACHE/partial.$$
    archive=$(cache_archive) || return
    [ ! -e "$archive" ] || return 0
    rm -rf "$CACHE" && mkdir -p "$CACHE" || return
    # Cargo compares modification times, and only the POSIX format keeps their fractions of a second.
    if ! list_dependencies | tar --zstd --format=posix -cf "$partial" -C "$TARGET" --files-from=-; then
        rm -f "$partial"
        return 1
    fi
    mv "$partial" "$archive"
}

# Cargo names a fingerprint PACKAGE-HASH, and the files of that unit have the same hash. The names of this repository's
# packages all start with "blixard".
list_dependencies() (
    shopt -s nullglob
    cd "$TARGET" || return
    for fingerprint in {,madsim/}debug/.fingerprint/*; do
        [[ ${fingerprint##*/} != blixard* ]] || continue
        printf '%s\n' "${fingerprint%%/.fingerprint/*}"/{.fingerprint,build,deps}/*-"${fingerprint##*-}"*
    done
)
