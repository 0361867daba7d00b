# shellcheck shell=sh
# The guest's side of `blixard keep`, for busybox. $0 is the step, and $1 the directory.
export PATH=/.blixard
marker=$1/.blixard-keep
is_mounted() { [ "$(stat -Lc %d "$1")" != "$(stat -c %d /)" ]; }

case $0 in
inspect)
    # Prints 'missing', 'mounted', or the KiB in use, those of the first disk, and 1 if the image has files there.
    cd -P "$1" 2>/dev/null || { echo missing; exit; }
    # An interrupted command has left its marker.
    if is_mounted .; then rm -f "$marker"; echo mounted; exit; fi
    # src/guest/container.rs describes the systems.
    system=$(cat /.blixard/private/system)
    upper=/.blixard/private/changes${system:+/systems/$system}/upper$PWD
    from_image=$(find . -xdev -type f | while read -r file; do [ -e "$upper/$file" ] || { echo 1; break; }; done)
    echo "$(du -skx . | cut -f 1) $(($(stat -fc '%b * %S' /) / 1024)) ${from_image:-0}"
    ;;
mark)
    : > "$marker" && sync
    ;;
unmark)
    rm -f "$marker"
    ;;
verify)
    # The guest starts the service only after a complete copy. The marker shows that it was a copy of these files.
    is_mounted "$1" && rm "$marker"
    ;;
esac
