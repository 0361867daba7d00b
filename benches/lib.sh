# What the benchmarks in bash share. Their argument is the directory with the program, and their VM is dev.
# shellcheck shell=bash
PATH=$(realpath "$1"):$PATH
work=$(mktemp -d)
export BLIXARD="unix!$work/sock" BLIXARD_DATA=$work/data no_proxy='*'
children=()

clean_up() {
    blixard kill dev >/dev/null 2>&1 || true
    kill "${children[@]}" 2>/dev/null || true
    wait
    # A gateway would wait for the next daemon. Its socket's name starts with its pid.
    for socket in "$work"/data/gateways/*-*; do
        socket=${socket##*/}
        kill "${socket%-*}" 2>/dev/null || true
    done
    rm -rf --one-file-system "$work"
}
trap clean_up EXIT

in_background() { "$@" >>"$work/log" 2>&1 & children+=($!); }
guest() { blixard exec dev -- sh -ec "$1"; }

eventually() {
    for _ in $(seq 100); do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 0.2
    done
    cat "$work/log" >&2
    "$@"
}

seconds() {
    local start=$EPOCHREALTIME
    "$@" >/dev/null </dev/null
    awk "BEGIN { printf \"%.2f\n\", $EPOCHREALTIME - $start }"
}

is_summary() { [ -n "${BLIXARD_BENCH_ROWS-}" ]; }

# row WORK FIGURE UNIT [PEER FIGURE]: prints a result, and records it for a summary.
row() {
    if [ -z "$2" ] || [ -z "${5-none}" ]; then
        echo "no figure for $1" >&2
        return 1
    fi
    echo "$1: $2 $3${4+; $4: $5 $3}"
    if is_summary; then printf '%s\t%s\t%s\t%s\t%s\n' "$1" "$2" "$3" "${4-}" "${5-}" >>"$BLIXARD_BENCH_ROWS"; fi
}

# Prints nothing if a round fails, so that the row has no figure.
median() {
    local figures=()
    for _ in 1 2 3; do figures+=("$("$@")") || return; done
    printf '%s\n' "${figures[@]}" | sort -n | sed -n 2p
}

start_node() {
    ip address replace 192.0.2.1/32 dev lo
    blixard cluster init bench --advertise 192.0.2.1 >/dev/null
    in_background blixard serve --mount "$work/tree" --listen "$BLIXARD"
    eventually blixard cat images/tiny/status
}

# with_libraries PROGRAM: prints a tar archive of a program of this host.
with_libraries() { { echo "$1"; ldd "$1" | grep -o '/[^ ]*'; } | tar -chT - 2>/dev/null; }

# certificate NAME: makes $work/server.pem and $work/server.key.
certificate() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=bench -addext "subjectAltName=DNS:$1" \
        -keyout "$work/server.key" -out "$work/server.pem" 2>/dev/null
}

# Prints the requests per second in wrk's output. Fails if a request has, because errors are often faster than replies.
rate_of_wrk() {
    awk '/Non-2xx|errors/ { print >"/dev/stderr"; exit 1 } /^Requests/ { print int($2) }'
}
