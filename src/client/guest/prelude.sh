# shellcheck shell=sh
# The start of both scripts of `blixard cp`. It sets $path from the first argument, in which it expands ~USER.
fail() { printf '%s\n' "$1" >&2; exit 1; }

path=$1
case $path in "~"*)
    first=${1%%/*}
    path=./$1
    while IFS=: read -r user _ _ _ _ home _; do
        [ "~$user" != "$first" ] || path=$home${1#"$first"}
    done < /etc/passwd
esac
