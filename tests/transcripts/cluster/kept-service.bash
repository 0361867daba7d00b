# For kept-share.sh and the transcripts before it: a service that loads a number at its start, and saves the next one.
# It uses a relative path, which works only for as long as its mount does.
# shellcheck shell=bash disable=SC2034

# shellcheck disable=SC2016 # the guest expands it
service='cd /site; n=$(cat todo); trap "sleep 2; echo $((n + 1)) >todo; exit" TERM; echo "n=$n" >/dev/loaded
    while :; do sleep 1; done'
site=$SCRATCH/site
mkdir "$site"
echo 10 >"$site/todo"

# The client finds the same systemctl as the node.
keep() {
    : >"$SCRATCH/share"
    PATH=$SCRATCH/programs:$PATH blixard share "$site" web:/site --keep >"$SCRATCH/share" 2>&1 &
    share=$!
    eventually grep ^ready "$SCRATCH/share"
}

in_web() { blixard exec -n -u root web -- sh -ec "$1"; }

# Checks that the service runs with the number that the file has, and prints it.
loaded() { PATIENCE=400 eventually in_web 'test -s /dev/loaded'; in_web "grep -x n=$(cat "$site/todo") /dev/loaded"; }
