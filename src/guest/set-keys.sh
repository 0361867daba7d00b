#!/bin/sh
# set-keys.sh DEFAULT-USER-SCRIPT EDIT-SCRIPT: applies the edits on standard input to the default user.
set -eu
edits=$(cat)
user=$(sh -c "$1")
# cloud-init gives the keys to root too.
printf '%s\n' "$edits" | sed '/^+/d' | sh -c "$2"
id "$user" > /dev/null 2>&1 || { echo "the guest has no default user '$user'" >&2; exit 1; }
# As the user, who could have linked the file elsewhere. su refuses an account whose password has expired.
printf '%s\n' "$edits" | "$(command -v runuser || echo su)" -s /bin/sh -c "$2" "$user"
