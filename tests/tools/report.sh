# tests/tools/report.sh: runs checks, goes on after a failure, and ends with a summary. Sourced by bash, after
# testing.sh.
# shellcheck shell=bash

SLOWEST_COUNT=10

start_report() {
    trap 'exit 130' INT # nextest turns Ctrl-C into a failure, which would only skip to the next check
    report=$(mktemp -d "$TARGET/report.XXXXXX")
    touch "$report/results" "$report/failures"
}

# record_failure NAME REPEAT
record_failure() { printf 'FAILED: %s\n    %s\n' "$1" "$2" >> "$report/failures"; }

# check NAME REPEAT COMMAND...: REPEAT is the command line that runs this check alone.
check() {
    local status
    # After ||, the shell would ignore set -e in all that the command calls.
    set +e
    (set -e; phase "$1" "${@:3}")
    status=$?
    set -e
    [ "$status" = 0 ] || record_failure "$1" "$2"
}

# check_tests NAME REPEAT COMMAND...: for a command that runs nextest. With a test's name, REPEAT runs only that test.
check_tests() {
    local result name
    check "$@" 2>&1 | tee --ignore-interrupts "$report/output"
    while read -r result _ name; do
        [[ $result =~ ^(PASS|LEAK|SLOW)$ ]] || record_failure "$name" "$2 $name"
    done < <(test_results < "$report/output" | tee -a "$report/results")
}

# Turns nextest's output into lines of "RESULT SECONDS NAME".
test_results() {
    sed -nE 's/\x1b\[[0-9;]*m//g; s/^ *([A-Z][A-Z-]+)[A-Z +]* \[ *([0-9.]+)s\] .* ([^ ]+)$/\1 \2 \3/p' | sort -u
}

# Exits with 1 if a check has failed.
end_report() {
    local failures
    if [ -s "$report/results" ]; then
        log "the slowest tests"
        sort -k 2 -rn "$report/results" |
            awk -v count="$SLOWEST_COUNT" 'NR <= count { printf "%6.0f s  %s\n", $2, $3 }' >&2
    fi
    failures=$(< "$report/failures")
    rm -r "$report"
    log "total time $(print_duration $((EPOCHSECONDS - BLIXARD_STARTED)))"
    [ -z "$failures" ] || die "these failed; the command below each repeats it"$'\n'"$failures"
}
