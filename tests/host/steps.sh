# tests/host/steps.sh: what the scenarios share. Sourced by bash.
# shellcheck shell=bash

# expect PATTERN COMMAND...: the command must succeed, and its whole output must match the shell pattern.
expect() {
    local output
    # shellcheck disable=SC2053 # a pattern
    output=$("${@:2}") && [[ $output == $1 ]] && return
    printf "%s: expected '%s', got '%s'\n" "${*:2}" "$1" "$output" >&2
    return 1
}

# status DIRECTORY KEY [HOST]
status() { on "${3:-alpha}" "sed -n 's/^$2 //p' /n/blixard/$1/status"; }

# in_guest VM SCRIPT
in_guest() { on alpha "blixard exec -n $1 -- sh -ec ${2@Q}"; }

await_guest() { eventually in_guest "$1" true; }

# write_disk VM TEXT
write_disk() { in_guest "$1" "echo $2 | dd of=/dev/vda conv=sync,fsync status=none"; }
read_disk() { in_guest "$1" 'dd if=/dev/vda count=1 iflag=direct status=none | head -n 1'; }

install_package() {
    tar -C "$TARGET/host/files" -c . | on "$1" 'tar -C /srv -x'
    on "$1" 'cd /srv; DEBIAN_FRONTEND=noninteractive apt-get install -y -qq ./blixard_*.deb > /dev/null
        install -d /var/lib/blixard/images; mv tiny /var/lib/blixard/images/'
}

# create_cluster ADDRESS
create_cluster() { on alpha "blixard cluster init lab --advertise $1 && systemctl enable --now blixard"; }

# launch VM ATTRIBUTE...
launch() { on alpha "blixard launch tiny $* memory=128M --timeout 9m"; }
