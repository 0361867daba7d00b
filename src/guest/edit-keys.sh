#!/bin/sh
# Edits this user's authorized_keys. Standard input has lines "- BLOB", which remove a key, and "+ LINE".
set -eu
umask 077
edits=$(cat)
file=$HOME/.ssh/authorized_keys
mkdir -p "$HOME/.ssh"
[ -e "$file" ] || : > "$file"
file=$(readlink -f "$file")
trap 'rm -f "$file.$$"' EXIT
printf '%s\n' "$edits" | awk '
    NR == FNR { if ($1 == "-") removed[$2]; else if ($1 == "+") added = added substr($0, 3) "\n"; next }
    { for (i = 1; i <= NF; i++) if ($i in removed) next; print }
    END { printf "%s", added }' - "$file" > "$file.$$"
cmp -s "$file" "$file.$$" || { sync "$file.$$"; mv "$file.$$" "$file"; }
