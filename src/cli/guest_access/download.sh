# shellcheck shell=sh
# The guest's side of `blixard cp VM:PATH FILE`. Prints the line "KIND MODE", then the file or a tar archive.
source=$1 recursive=$2
fail() { printf '%s\n' "$1" >&2; exit 1; }

[ -e "$source" ] || fail "$source: no such file or directory"
mode=$(stat -L -c %a "$source") || exit
if [ ! -d "$source" ]; then
    echo "file $mode"
    exec cat "$source"
fi
[ "$recursive" = true ] || fail "$source is a directory; use -r"
echo "directory $mode"
cd "$source" && exec tar -c -f - .
