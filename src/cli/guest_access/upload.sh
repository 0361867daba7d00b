# shellcheck shell=sh
# The guest's side of `blixard cp FILE VM:PATH`. Standard input is the file, or a tar archive of a directory. It ends
# only when the client has sent everything; a client that dies causes SIGHUP instead.
kind=$1 target=$2 name=$3 mode=$4 staging=
fail() { printf '%s\n' "$1" >&2; exit 1; }

if [ -d "$target" ]; then
    [ -n "$name" ] || fail "$target is a directory; name the file to write"
    target=${target%/}/$name
fi
if [ "$kind" = directory ]; then
    target=${target%/}
    if [ -e "$target" ] || [ -L "$target" ]; then fail "$target exists; cp -r does not merge or replace"; fi
elif [ -d "$target" ]; then
    fail "$target is a directory"
elif [ -e "$target" ] && [ ! -f "$target" ]; then
    exec cat > "$target"
elif [ -L "$target" ]; then
    target=$(readlink -f "$target") || fail "$2 is a broken symbolic link"
fi
parent=${target%/*}/
[ -d "$parent" ] || fail "$parent: no such directory"

trap '[ -z "$staging" ] || rm -rf "$staging"' EXIT
trap 'exit 1' HUP INT TERM
set -e
if [ "$kind" = directory ]; then
    staging=$(mktemp -d "$parent.blixard-cp.XXXXXX")
    (cd "$staging" && exec tar -x -o -f -)
    cat > /dev/null
else
    staging=$(mktemp "$parent.blixard-cp.XXXXXX")
    cat > "$staging"
    if [ -f "$target" ]; then
        chown "$(stat -c %u:%g "$target")" "$staging" 2> /dev/null || true
        mode=$(stat -c %a "$target")
    fi
fi
chmod "${mode:-644}" "$staging"
mv -f "$staging" "$target"
staging=
