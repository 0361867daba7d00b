# Runs in a builder, in the context: build NAME DOCKERFILE 'REGISTRY=FILE...' [OPTION]...
# Prints the image as a docker-save archive, and Buildah's messages on standard error.
# shellcheck shell=sh
set -eu
name=$1 dockerfile=$2 logins=$3
shift 3
cache=/var/lib/containers
# A cache that is this full is emptied before a build.
used_percent_max=80

exec 3>&1 >&2
for program in buildah flock; do
    command -v $program >/dev/null || { echo "the image of builder-image= lacks the program $program"; exit 1; }
done

# Cache mounts and the layers in transit belong on the volume too. What describes mounts must go with a reboot.
export TMPDIR=$cache/tmp
mkdir -p $TMPDIR
buildah() { command buildah --runroot /dev/shm/buildah "$@" 3>&- 9>&-; }

# Each build has a shared lock. Only one that is alone may clean up after the interrupted ones.
exec 9>/dev/shm/blixard-build.lock
if flock -n 9; then
    buildah rm --all >/dev/null
    /.blixard/find $TMPDIR -mindepth 1 -maxdepth 1 ! -name 'buildah-cache*' -exec rm -rf {} +
    rm -rf /dev/shm/build.*
    used=$(df -P $cache | /.blixard/awk 'NR == 2 { print $5 + 0 }')
    if [ "$used" -ge $used_percent_max ]; then
        echo "the cache is $used% full, so this build starts with an empty one"
        buildah prune --all --force >/dev/null
    fi
fi
flock -s 9

# It is in memory, because it has the credentials.
work=$(mktemp -d /dev/shm/build.XXXXXX)
trap 'rm -rf "$work"' EXIT
if [ "$dockerfile" = - ]; then
    dockerfile=$work/Dockerfile
    cat >"$dockerfile"
fi
entries=
for login in $logins; do
    encoded=$(printf %s "$(cat "${login#*=}")" | base64 | tr -d '\n')
    entries="$entries${entries:+,}\"${login%%=*}\": {\"auth\": \"$encoded\"}"
done
printf '{"auths": {%s}}' "$entries" >"$work/auth.json"

# As in Docker, a name without a registry is one of Docker Hub. A later file of the image can override this.
mkdir -p /etc/containers/registries.conf.d
search=/etc/containers/registries.conf.d/00-blixard.conf
[ -s $search ] || echo 'unqualified-search-registries = ["docker.io"]' >$search

# Before 1.40, the cache key of a RUN lacks its here-document if an ARG comes first.
has_here_document() { grep -viE '^ *(COPY|ADD|#)' "$dockerfile" | grep -q '<<'; }
if buildah --version | grep -qE 'version 1\.[23][0-9]\.' && grep -qiE '^ *ARG ' "$dockerfile" && has_here_document; then
    echo "this build uses no cache, because Buildah before 1.40 overlooks a changed here-document after an ARG"
    set -- --no-cache "$@"
fi

# Buildah opens the file of a RUN --mount=type=bind for writing, which the read-only context refuses. So it gets an
# overlay, which goes with this build's mount namespace. The next build that is alone removes its directories.
if grep -q -e --mount= "$dockerfile"; then
    overlay=$(mktemp -d $TMPDIR/context.XXXXXX)
    mkdir "$overlay/upper" "$overlay/work" "$overlay/root"
    /.blixard/mount -t overlay -o "lowerdir=$PWD,upperdir=$overlay/upper,workdir=$overlay/work" overlay "$overlay/root"
    cd "$overlay/root"
fi

# Only Docker's format has HEALTHCHECK. The VM isolates the steps, so they need no container runtime.
buildah build --layers --force-rm --format docker --isolation chroot --authfile "$work/auth.json" \
    --iidfile "$work/id" --tag "$name" --file "$dockerfile" "$@" . </dev/null

# Two builds of one image print it in turn, because an image takes one import at a time.
exec 8>"/dev/shm/blixard-image-$name.lock"
flock 8
{ buildah push --quiet "$(cat "$work/id")" docker-archive:/dev/stdout && touch "$work/pushed"; } | cat >&3
test -e "$work/pushed"
