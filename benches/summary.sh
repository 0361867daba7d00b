# benches/summary.sh: runs the main measurements of every benchmark, and prints them as Markdown. Sourced by ./bench.
# A benchmark appends its rows to the file in BLIXARD_BENCH_ROWS. Their fields are separated by tabs: the work, the
# figure, its unit, and optionally the peer and its figure.
# shellcheck shell=bash

# The sections of docs/performance.md, each with its benchmarks.
SECTIONS=(
    "The tree: node ninep"
    "VMs: launch fork memory migration snapshot disk images"
    "Files and streams of a guest: cpu"
    "Networks: overlay gateway ingress"
    "Backups and failover: storage"
    "The cluster: cluster scale hooks"
    "Jobs: jobs history"
    "A node with 10,000 VMs: views metrics health"
)
# A benchmark that hangs must not hold up the others. The slowest one needs about half of this.
BENCHMARK_SECONDS_MAX=600

# Figures get three significant digits, and ratios two. Fails if a figure is no positive number.
print_table() {
    awk -F '\t' '
        function round(value, digits,    decimals, text) {
            text = sprintf("%." (digits - 1) "e", value)
            decimals = digits - 1 - substr(text, index(text, "e") + 1)
            text = sprintf("%." (decimals > 0 ? decimals : 0) "f", text)
            while (match(text, /^[0-9][0-9][0-9][0-9]+/)) text = substr(text, 1, RLENGTH - 3) "," substr(text, RLENGTH - 2)
            return text
        }
        function figure(value, unit) { return round(value, 3) (unit ~ /^[\/%]/ ? "" : " ") unit }
        function is_figure(value) { return value ~ /^[0-9.]+$/ && value > 0 }
        BEGIN { print "| Work | Blixard | Peer | Ratio |\n|---|---|---|---|" }
        !is_figure($2) || ($4 != "" && !is_figure($5)) { print "no figure for " $1 >"/dev/stderr"; failed = 1; next }
        $4 == "" { print "| " $1 " | " figure($2, $3) " | | |"; next }
        { print "| " $1 " | " figure($2, $3) " | " $4 ", " figure($5, $3) " | " round($2 / $5, 2) " |" }
        END { exit failed }' "$@"
}

# summarize NAME ROWS: runs one benchmark. Its usual output goes to standard error.
summarize() {
    local name=$1 rows=$2 started=$SECONDS
    : >"$rows"
    BLIXARD_BENCH_ROWS=$rows BLIXARD_BENCH_SECONDS_MAX=$BENCHMARK_SECONDS_MAX run "$name" >&2 </dev/null || return
    log "$name: $((SECONDS - started)) s"
    [ -s "$rows" ] && print_table "$rows" >/dev/null
}

print_summary() {
    local section name rows=$TARGET/bench-rows failed=() started=$SECONDS
    for section in "${SECTIONS[@]}"; do
        : >"$rows.section"
        for name in ${section##*:}; do
            if summarize "$name" "$rows"; then cat "$rows" >>"$rows.section"; else failed+=("$name"); fi
        done
        printf '## %s\n\n%s\n\n' "${section%:*}" "$(print_table "$rows.section")"
    done
    rm "$rows" "$rows.section"
    log "the summary took $(((SECONDS - started) / 60)) minutes"
    [ ${#failed[@]} = 0 ] || die "these benchmarks failed, and have no rows: ${failed[*]}"
}
