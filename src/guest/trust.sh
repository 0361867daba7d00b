# shellcheck shell=sh
# Creates the bundle $0 from the input, and marks it with the stamp $1. Further arguments are the system's bundles.
set -e
umask 022
stamp=$1 new=$0.$$ block='/^# blixard begin$/,/^# blixard end$/'
shift
mkdir -p "${0%/*}"
cat > "$new"
authorities=$(sed -n "${block}p" "$new")

# The system's tools rebuild its bundle from these, also if they are installed later.
mkdir -p /usr/local/share/ca-certificates || true
for dir in /usr/local/share/ca-certificates /etc/pki/ca-trust/source/anchors /etc/pki/trust/anchors; do
    if [ -w $dir ]; then echo "$authorities" > $dir/blixard.crt; fi
done

for bundle; do
    [ -s "$bundle" ] || continue
    bundle=$(readlink -f "$bundle")
    others=$(sed "${block}d" "$bundle")
    printf '%s\n' "$others" "$authorities" > "$bundle.$$"
    mv "$bundle.$$" "$bundle"
    ln -sf "$bundle" "$new"
    break
done
mv "$new" "$0"
echo "$stamp" > "$0.stamp"
