# For build.sh and its continuations: a registry on the outside host, and an operator who works there.
# shellcheck shell=bash disable=SC2034,SC2154

# shellcheck source=tests/transcripts/cluster/outside.bash
. "$REPOSITORY/tests/transcripts/cluster/outside.bash"
PATIENCE=400
registry=$OUTSIDE:5000
project=$SCRATCH/project
# What each build needs for that registry, which has a password and no TLS.
pulls=(--login "$registry=login" -- --tls-verify=false)

start_registry() {
    # shellcheck disable=SC2016 # bcrypt's salt
    perl -e 'print "ann:", crypt("sesame", q($2b$05$abcdefghijklmnopqrstuu)), "\n"' >"$SCRATCH/htpasswd"
    echo "{version: 0.1, storage: {filesystem: {rootdirectory: $SCRATCH/registry}}, http: {addr: '$registry'},
        auth: {htpasswd: {realm: lab, path: $SCRATCH/htpasswd}}}" >"$SCRATCH/registry.yml"
    in_outside docker-registry serve "$SCRATCH/registry.yml"
    "$REPOSITORY/tests/fixtures/make-container" 'chroot . /bin/busybox --install -s /bin; mkdir -m 1777 tmp
        printf "%s\n" root:x:0: app:x:1001: >etc/group' '"Cmd": ["sh"], "Env": ["PATH=/bin"]' >"$SCRATCH/base.tar"
    eventually env no_proxy='*' skopeo copy --dest-tls-verify=false --dest-creds ann:sesame \
        "docker-archive:$SCRATCH/base.tar" "docker://$registry/base:1"
}

# Sets the array `ann` to her command, which runs in the project.
add_ann() {
    as ann whoami >/dev/null
    mkdir -p "$project"
    ann=(env -C "$project" nsenter -t "$outside" -n blixard --at 10.98.0.1 --identity "$SCRATCH/ann.pem")
    printf ann:sesame | "${ann[@]}" secret set login 2>/dev/null
}

# build ARGUMENT...: prints the outcome, and Buildah's output only after a failure.
build() { try_build "$@" || { cat "$SCRATCH/steps"; return 1; }; }
try_build() { "${ann[@]}" image build "$@" "${pulls[@]}" 2>"$SCRATCH/steps"; }

page_of() { blixard exec -n "$1" -- wget -qO- "127.0.0.1:8000/$2"; }
