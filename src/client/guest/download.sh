# shellcheck shell=sh
# The guest's side of `blixard cp VM:PATH FILE`. Prints the line "KIND MODE", then the file or a tar archive.
source=${path?} recursive=$2

[ -e "$source" ] || fail "$source: no such file or directory"
mode=$(stat -L -c %a "$source") || exit
if [ ! -d "$source" ]; then
    echo "file $mode"
    exec cat "$source"
fi
[ "$recursive" = true ] || fail "$source is a directory; use -r"
echo "directory $mode"
cd "$source" || exit
case $(tar --version 2> /dev/null) in *GNU*)
    # Status 1 means that it has warned of a file that changed.
    tar -c -f - . || [ $? = 1 ]
    exit
esac
# Busybox does not notice that a file grows.
versions() { find . -type f -exec stat -c '%s,%Y %n' {} +; }
before=$(versions)
tar -c -f - .
status=$?
printf '%s\n' "$before" "$(versions)" | sort | uniq -u | sed 's/[^ ]* //; s/$/ changed during the copy/' | sort -u >&2
exit "$status"
