# Web servers in guests, and their clients.
# shellcheck shell=bash

# shellcheck source=tests/transcripts/cluster/outside.bash
. "$REPOSITORY/tests/transcripts/cluster/outside.bash"

export CURL_CA_BUNDLE=$SCRATCH/alpha/data/ca/ca.pem no_proxy='*'

# The image `web` has httpd on port 80 and on its loopback's 82, and tests/fixtures/web-server on 81.
import_web() {
    "$REPOSITORY/tests/fixtures/make-container" "cp $REPOSITORY/tests/fixtures/web-server bin; echo hello >index.html" \
        '"Cmd": ["sh", "-c", "httpd -p 80; httpd -p 127.0.0.1:82; nc -ll -p 81 -e /bin/web-server"]' |
        blixard image import web - >/dev/null
}

# get NAME[/PATH] [OPTION...]: asks alpha, or the node number $via.
get() { curl -sS --connect-to "::10.98.0.${via:-1}:" "https://$1" "${@:2}"; }

is_issued() { grep -q "^$1 .* issued " certificates; }

# served NAME[:PORT] NODE-NUMBER FIELD: prints that field of the certificate.
served() {
    local port=443
    if [[ $1 == *:* ]]; then port=${1#*:}; fi
    openssl s_client -connect "10.98.0.$2:$port" -servername "${1%:*}" </dev/null 2>/dev/null | openssl x509 -noout "-$3"
}

# sign FILE SUBJECT NAMES: makes FILE.pem and FILE.key with the outside's CA.
sign() {
    env -C "$SCRATCH" openssl req -x509 -newkey rsa:2048 -noenc -CA roots.pem -CAkey roots.key -keyout "$1.key" \
        -out "$1.pem" -subj "/CN=$2" -addext basicConstraints=CA:false -addext "subjectAltName=$3" 2>/dev/null
}

# start_pebble [SECONDS [JSON]]: its certificates last so long, or 30 seconds. JSON has further settings.
start_pebble() {
    sign pebble pebble "IP:$OUTSIDE"
    jq -n --argjson life "${1:-30}" --argjson more "${2:-null}" '{pebble: ({listenAddress: "0.0.0.0:14000",
        managementListenAddress: "0.0.0.0:15000", tlsPort: 443, certificate: "pebble.pem", privateKey: "pebble.key",
        certificateValidityPeriod: $life, profiles: {default: {validityPeriod: $life}}} + $more)}' >"$SCRATCH/pebble.json"
    in_outside env -C "$SCRATCH" PEBBLE_VA_NOSLEEP=1 pebble -config pebble.json -dnsserver 127.0.0.1:53
    eventually curl -f --cacert "$SCRATCH/roots.pem" -o "$SCRATCH/acme.pem" "https://$OUTSIDE:15000/roots/0"
}

falls_asleep() { eventually has "vms/$1" state asleep; }
