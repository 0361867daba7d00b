# shellcheck shell=sh
# The guest's side of `blixard cp FILE VM:PATH`. Standard input is the file, or a tar archive of a directory. It ends
# only when the client has sent everything; a client that dies causes SIGHUP instead.
target=${path?} kind=$2 name=$3 mode=$4 staging=

is_directory() { [ -d "$1" ] && [ ! -L "$1" ]; }

# install NEW OLD: a file that replaces another one gets its owner and mode.
install() {
    if [ -f "$1" ] && [ ! -L "$1" ] && [ -f "$2" ]; then
        [ ! -L "$2" ] || set -- "$1" "$(readlink -f "$2")"
        # shellcheck disable=SC2046 # four more arguments
        set -- "$1" "$2" $(stat -c '%u:%g %a' "$1" "$2")
        [ "$3" = "$5" ] || chown "$5" "$1" 2> /dev/null || true
        [ "$4" = "$6" ] || chmod "$6" "$1"
    elif [ -L "$2" ]; then
        rm "$2"
    elif [ -g "${2%/*}/" ]; then
        # It was not created there, so it has not inherited the group.
        chgrp -hR "$(stat -c %g "${2%/*}/")" "$1"
        find "$1" -type d -exec chmod g+s {} +
    fi
    mv -f "$1" "$2"
    [ ! -e /sys/fs/selinux/enforce ] || restorecon -R "$2" || true
}

check() {
    if is_directory "$2"; then fail "$2 is a directory"; fi
    if is_directory "$1" && { [ -e "$2" ] || [ -L "$2" ]; }; then fail "$2 is not a directory"; fi
    if [ ! -L "$1" ] && [ ! -f "$2" ] && { [ -e "$2" ] || [ -L "$2" ]; }; then fail "$2 is not a regular file"; fi
}

# merge ACTION NEW OLD: descends through the directories that both have, and calls ACTION for everything else in NEW.
merge() {
    if ! is_directory "$2" || [ ! -d "$3" ]; then "$@"; return; fi
    for entry in "$2"/* "$2"/.[!.]* "$2"/..?*; do
        if [ -e "$entry" ] || [ -L "$entry" ]; then merge "$1" "$entry" "$3/${entry##*/}"; fi
    done
}

if [ -d "$target" ]; then
    [ -n "$name" ] || fail "$target is a directory; name the file to write"
    target=${target%/}/$name
fi
if [ "$kind" = directory ]; then
    target=${target%/}
    # The staging directory goes inside it, because it may be a mount point.
    [ ! -d "$target" ] || target=${target%/.}/.
elif [ -d "$target" ]; then
    fail "$target is a directory"
elif [ -e "$target" ] && [ ! -f "$target" ]; then
    exec cat > "$target"
elif [ -L "$target" ]; then
    target=$(readlink -f "$target") || fail "$path is a broken symbolic link"
fi
parent=${target%/*}/
[ -d "$parent" ] || fail "$parent: no such directory"

trap '[ -z "$staging" ] || rm -rf "$staging"' EXIT
trap 'exit 1' HUP INT TERM
set -e
if [ "$kind" = directory ]; then
    staging=$(mktemp -d "$parent.blixard-cp.XXXXXX")
    mkdir "$staging/tree"
    (cd "$staging/tree" && exec tar -x -o -f -)
    cat > /dev/null
    chmod "$mode" "$staging/tree"
    merge check "$staging/tree" "$target"
    trap '' HUP
    merge install "$staging/tree" "$target"
else
    staging=$(mktemp "$parent.blixard-cp.XXXXXX")
    cat > "$staging"
    [ -f "$target" ] || chmod "${mode:-644}" "$staging"
    install "$staging" "$target"
fi
