# tests/host/firewalls.sh: one server with Debian's ufw, then Docker, then also firewalld.
# shellcheck shell=bash disable=SC2034,SC2016,SC2154 # the servers expand the scripts; tests/host/run sets $work

STEPS=(
    a_server_with_ufw_names_the_problem
    the_fix_needs_consent
    the_fix_for_ufw_outlasts_a_reload
    the_fix_for_ufw_outlasts_a_reboot
    docker_is_noticed_when_it_starts
    a_later_rule_comes_before_the_fix
    the_fix_for_docker_serves_later_pools
    the_fix_for_firewalld_keeps_the_host_closed
    both_fixes_outlast_a_reboot
    a_purge_removes_the_fixes
)

SERVER=10.97.0.2

network_health() { on alpha "sed -n 's/^network //p' /n/blixard/nodes/alpha/health"; }

# fetch HOST:PORT
fetch() { curl --silent --show-error --noproxy '*' --max-time 10 "http://$1/note"; }

# is_open HOST PORT
is_open() { timeout 10 bash -c ": < /dev/tcp/$1/$2"; }

fails() { if "$@" 2> /dev/null; then die "did not fail: $*"; fi; }

# Port 9000 stands for any other service of the host.
start_web_servers() {
    on alpha 'mkdir -p /srv/www; echo host > /srv/www/note; busybox httpd -p 9000 -h /srv/www'
    await_guest web
    in_guest web 'echo guest > /tmp/note; setsid httpd -p 80 -h /tmp < /dev/null > /dev/null 2>&1'
}

guest_is_connected() {
    eventually expect healthy network_health
    expect lan in_guest web "nslookup -type=a web.blixard > /dev/null; udhcpc -n -q -s /bin/true > /dev/null 2>&1
        wget -q -O - http://$LAN_ADDRESS:8000/note"
    expect guest fetch "$SERVER:8080"
    is_open "$SERVER" 443
    fails fetch "$(status vms/web ip):80"
}

host_is_closed_to_guests() { in_guest web '! timeout 10 wget -q -O - http://10.42.0.1:9000/note 2> /dev/null'; }

a_server_with_ufw_names_the_problem() {
    mkdir "$work/www"
    echo lan > "$work/www/note"
    busybox httpd -f -p "$LAN_ADDRESS:8000" -h "$work/www" &
    # A neighbour with this route must still reach only the published ports.
    ip route add 10.42.0.0/16 via "$SERVER"
    power_on alpha
    install_package alpha
    on alpha 'ufw allow ssh; ufw --force enable; printf "[ingress]\nlisten = \"0.0.0.0:443\"\n" > /etc/blixard.toml'
    create_cluster alpha
    eventually expect "degraded ufw blocks *DNS*other hosts*published ports and port 443/tcp*doctor --fix*" \
        network_health
    expect '*warning: node alpha: ufw blocks *' launch web publish=8080:80 '2>&1'
    start_web_servers
    fails fetch "$SERVER:8080"
}

the_fix_needs_consent() {
    expect '*info *iommu*/etc/ufw/after.rules*nothing was changed*--yes*' on alpha '! blixard doctor --fix 2>&1'
    expect '*Run them?*not confirmed*' on alpha '! echo n | script -qec "blixard doctor --fix" /dev/null'
    fails on alpha 'grep -r blixard /etc/ufw'
    expect '*Run them?*ok *firewall*' on alpha 'echo y | script -qec "blixard doctor --fix" /dev/null'
}

the_fix_for_ufw_outlasts_a_reload() {
    guest_is_connected
    expect '*Nothing to fix*' on alpha 'blixard doctor --fix --yes'
    # With its rules flushed, the same fix runs a second time.
    on alpha 'iptables -F blixard-ufw-FORWARD; blixard doctor --fix --yes > /dev/null; ufw reload'
    expect 1 on alpha 'grep -c "BEGIN blixard" /etc/ufw/after.rules'
    expect 1 on alpha 'iptables -S | grep -c -e "-j blixard-ufw-FORWARD"'
    guest_is_connected
    host_is_closed_to_guests
}

the_fix_for_ufw_outlasts_a_reboot() {
    reboot_host alpha
    start_web_servers
    guest_is_connected
}

docker_is_noticed_when_it_starts() {
    on alpha 'ufw disable; systemctl enable --now docker'
    eventually expect "degraded Docker's FORWARD policy blocks *" network_health
    fails fetch "$SERVER:8080"
    on alpha 'blixard doctor --fix --yes; systemctl restart docker'
    guest_is_connected
}

# Two namespaces stand for a guest on the host's bridge, and for a machine of that LAN.
a_later_rule_comes_before_the_fix() {
    on alpha 'iptables -A FORWARD -d 192.0.2.9 -j DROP'
    eventually expect '*-d 192.0.2.9/32 -j DROP*-j blixard-FORWARD*' on alpha 'iptables -S FORWARD'
}

the_fix_for_docker_serves_later_pools() {
    on alpha 'ip link add br0 up type bridge
        number=1
        for port in bxguest neighbour; do
            ip netns add $port
            ip link add $port up master br0 type veth peer name eth0 netns $port
            ip -n $port link set eth0 up
            ip -n $port address add 10.77.0.$((number += 1))/24 dev eth0
        done
        blixard new ipam name=office bridge=br0 network=10.77.0.0/24 range=10.77.0.100-10.77.0.110
        blixard new ipam name=six network=fd00:77::/64
        ip netns exec bxguest busybox httpd -p 80 -h /srv/www
        blixard doctor | grep "^ok *firewall"'
    neighbour_reaches_bridged_guest
}

neighbour_reaches_bridged_guest() {
    expect host on alpha 'ip netns exec neighbour timeout 20 busybox wget -q -O - http://10.77.0.2/note'
}

the_fix_for_firewalld_keeps_the_host_closed() {
    on alpha 'systemctl enable --now firewalld'
    eventually expect "degraded firewalld blocks *br0*" network_health
    # The reload at the end of the fix flushes Docker's remedy, which the daemon then restores.
    on alpha 'blixard doctor --fix --yes'
    guest_is_connected
    neighbour_reaches_bridged_guest
    on alpha 'firewall-cmd --reload'
    eventually expect guest fetch "$SERVER:8080"
    guest_is_connected
    host_is_closed_to_guests
}

both_fixes_outlast_a_reboot() {
    reboot_host alpha
    start_web_servers
    eventually on alpha 'systemctl is-active docker; firewall-cmd --state; iptables -S FORWARD | grep -e "-P.*DROP"'
    guest_is_connected
    host_is_closed_to_guests
}

a_purge_removes_the_fixes() {
    on alpha 'blixard kill web; DEBIAN_FRONTEND=noninteractive apt-get purge -y -qq blixard > /dev/null
        firewall-cmd --check-config'
    fails on alpha 'ls -d /etc/blixard-firewall || grep -ri blixard /etc/ufw/after*.rules /etc/firewalld'
}
