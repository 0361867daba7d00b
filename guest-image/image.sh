# guest-image/image.sh: helpers that build a guest image from Debian packages: an ELF kernel, and an initrd with its
# modules and busybox. The build is reproducible. Sourced by bash.
# shellcheck shell=bash disable=SC2154 # the caller sets $work (a temporary directory) and $here (this directory)

die() { printf '%s: %s\n' "${0##*/}" "$*" >&2; exit 1; }

# dependencies NAME PATTERN: prints those of a package's dependencies that match.
dependencies() {
    LC_ALL=C apt-cache depends "$1" | awk -v pattern="$2" '$1 == "Depends:" && $2 ~ pattern { print $2 }'
}

# kernel_package NAME: resolves a metapackage such as linux-image-amd64 to its kernel package.
kernel_package() {
    local package
    package=$(dependencies "$1" '^linux-image-[0-9]')
    if [ -z "$package" ]; then
        apt-get update -qq >&2
        package=$(dependencies "$1" '^linux-image-[0-9]')
    fi
    [ -n "$package" ] || die "apt cannot find the package $1"
    echo "$package"
}

# unpack_package PACKAGE CACHE DIR: downloads a package, unless it is cached, and unpacks it into DIR.
unpack_package() {
    if ! ls "$2/$1_"*.deb >/dev/null 2>&1; then
        local partial
        partial=$(mktemp -d "$2/part.XXXXXX")
        # Download as root, because apt's sandbox user cannot enter every directory. Only complete files are moved
        # into the cache.
        (cd "$partial" && apt-get download -qq -o APT::Sandbox::User=root "$1" >&2 && mv ./*.deb ..)
        rm -rf "$partial"
    fi
    mkdir -p "$3"
    dpkg-deb --fsys-tarfile "$(ls "$2/$1_"*.deb)" | tar -x -C "$3"
}

# kernel_payload BZIMAGE: prints the compressed kernel. See payload_offset and payload_length in Linux's
# Documentation/arch/x86/boot.rst.
kernel_payload() {
    local image=$1 setup offset length
    setup=$(od -An -tu1 -j $((0x1f1)) -N1 "$image" | tr -d ' ')
    [ "$setup" = 0 ] && setup=4
    offset=$(od -An -tu4 -j $((0x248)) -N4 "$image" | tr -d ' ')
    length=$(od -An -tu4 -j $((0x24c)) -N4 "$image" | tr -d ' ')
    dd if="$image" bs=64K iflag=skip_bytes,count_bytes skip=$(((setup + 1) * 512 + offset)) count="$length" \
        status=none
}

# extract_kernel BZIMAGE ELF: decompresses the kernel. Linux appends the uncompressed size to the compressed data, and
# some decompressors report that as an error.
extract_kernel() {
    kernel_payload "$1" > "$work/payload"
    case $(od -An -tx1 -N4 "$work/payload" | tr -d ' ') in
        fd377a58) head -c -4 "$work/payload" | xz -dc > "$2" 2>/dev/null || true ;;
        02214c18) head -c -4 "$work/payload" | lz4 -dc > "$2" 2>/dev/null || true ;;
        28b52ffd) zstd -qdc "$work/payload" > "$2" 2>/dev/null || true ;;
        1f8b*) gzip -dc "$work/payload" > "$2" 2>/dev/null || true ;;
        *) die "$1 uses an unknown compression format" ;;
    esac
    [ "$(od -An -tx1 -N4 "$2" | tr -d ' ')" = 7f454c46 ] || die "$1 does not contain an ELF kernel"
}

# modules_of TREE: prints the directory of the kernel's modules. Since Debian 13 the package has only usr/lib/modules.
modules_of() { if [ -d "$1/usr/lib/modules" ]; then echo "$1/usr/lib/modules"; else echo "$1/lib/modules"; fi; }

# module_file TREE NAME: prints the module's file, if it has one. In a module's name, - and _ are the same.
module_file() { find "$(modules_of "$1")" -name "${2//[-_]/[-_]}.ko*" -print -quit; }

# has_module TREE NAME: whether the kernel has it, as a file or built in.
has_module() {
    [ -n "$(module_file "$1" "$2")" ] || grep -q "/${2//[-_]/[-_]}\.ko\$" "$(modules_of "$1")"/*/modules.builtin
}

# add_module TREE ROOT NAME: copies a module and its dependencies, and records their load order.
add_module() {
    local tree=$1 root=$2 name=${3//-/_} file depends dependency
    grep -qx "$name" "$root/lib/modules/order" && return
    has_module "$tree" "$name" ||
        die "the kernel's packages lack the module $name: build the image on Debian, and copy its directory"
    file=$(module_file "$tree" "$name")
    [ -n "$file" ] || return 0 # built in
    depends=$(modinfo -F depends "$file")
    for dependency in ${depends//,/ }; do add_module "$tree" "$root" "$dependency"; done
    case $file in
        *.ko) cp "$file" "$root/lib/modules/$name.ko" ;;
        *.ko.xz) xz -dc "$file" > "$root/lib/modules/$name.ko" ;;
        *.ko.zst) zstd -qdc "$file" > "$root/lib/modules/$name.ko" ;;
    esac
    echo "$name" >> "$root/lib/modules/order"
}

# make_root TREE ROOT MODULE...: creates a root directory with busybox and the given modules.
make_root() {
    local tree=$1 root=$2 module
    shift 2
    mkdir -p "$root"/{bin,dev,proc,sys,tmp,etc,run,root,lib/modules}
    : > "$root/lib/modules/order"
    for module in "$@"; do add_module "$tree" "$root" "$module"; done
    cp /bin/busybox "$root/bin/busybox"
}

# pack_initrd ROOT INITRD
pack_initrd() {
    find "$1" -exec touch -hd @0 {} +
    (cd "$1" && find . -print0 | LC_ALL=C sort -z | cpio --null -o -H newc -R 0:0 --reproducible --quiet) > "$2"
}

# recipe_of PACKAGE FILE...: prints the versions and hashes of an image's inputs. An image whose recipe has not changed
# is not rebuilt.
recipe_of() {
    printf 'kernel %s\nbusybox %s\n' "$1" "$(dpkg-query -W -f '${Version}' busybox-static)"
    shift
    (cd "$here" && sha256sum "$@")
}

# install_image DIR IMAGE: moves a finished image into place.
install_image() {
    chmod -R a+rX "$1"
    rm -rf "$2"
    mv "$1" "$2"
}
