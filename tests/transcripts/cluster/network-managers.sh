# A fork keeps its own address, its route and its name server under each of Debian's network managers.
$ blixard image import managers $BLIXARD_MANAGERS >/dev/null 2>&1; blixard launch managers base memory=256M pid1=yes >/dev/null 2>&1
$ eventually guest base 'systemctl is-active dbus'; ip=$(cat vms/base/ip); mac=$(guest base 'cat /sys/class/net/eth0/address')
$ read -r cidr gateway < <(guest base "ip -br -4 address show eth0 | busybox awk '{ print \$3 }'; ip route show default | cut -d ' ' -f 3" | xargs)
$ settings() { guest $1 "ip -br -4 address show eth0 | tr -s ' ' | cut -d ' ' -f 3- | cut -d / -f 1,3; cat /sys/class/net/eth0/address; busybox ping -c 1 -W 5 $gateway >/dev/null; ip route show default | cut -d ' ' -f 3 | uniq; $dns" | xargs; }
$ is_own() { [ "$(settings $1)" = "$(cat vms/$1/ip) $(value vms/$1 mac) $gateway $gateway" ] || { settings $1; false; }; }
$ fork_of() { eventually is_own $1; blixard snapshot create $1 s$((++forks)) --memory >/dev/null; blixard fork $1/s$forks name=$2 >/dev/null; }
$ check() { fork_of base copy; eventually is_own copy; guest copy "$1" >/dev/null; eventually is_own copy; }
$ discard() { blixard delete -f "$@"; }

# NetworkManager, with a profile like cloud-init's. systemd has created networkd's directory all the same.
$ dns='nmcli -g GENERAL.STATE device show eth0 | grep -qxF "100 (connected)"; resolvectl dns eth0 | cut -d : -f 2'
$ guest base "[ -d /run/systemd/netif/links ]; ip -4 address flush eth0; printf '%s\n' '[main]' 'no-auto-default=*' dns=systemd-resolved >/etc/NetworkManager/conf.d/test.conf; systemctl start NetworkManager systemd-resolved"
$ guest base "nmcli connection add type ethernet con-name first ethernet.mac-address $mac ipv4.method manual ipv4.addresses $cidr ipv4.gateway $gateway ipv4.dns $gateway; nmcli connection up first" >/dev/null
$ check 'nmcli connection up first'; fork_of copy second; eventually is_own second; discard second copy

# With DHCP.
$ guest base "nmcli connection modify first ipv4.method auto ipv4.addresses '' ipv4.gateway '' ipv4.dns ''; nmcli connection up first" >/dev/null
$ check 'nmcli connection up first'; discard copy

# networkd.
$ dns='networkctl list eth0 | grep -q configured; resolvectl dns eth0 | cut -d : -f 2'
$ guest base "systemctl stop NetworkManager; ip -4 address flush eth0; printf '%s\n' '[Match]' MACAddress=$mac '[Network]' Address=$cidr Gateway=$gateway DNS=$gateway >/etc/systemd/network/first.network; systemctl start systemd-networkd"
$ check 'networkctl reconfigure eth0'; discard copy

# ifupdown, with a static address and with dhclient.
$ dns="echo $gateway"; guest base 'systemctl stop systemd-networkd.socket systemd-networkd; ip -4 address flush eth0'
$ guest base "printf '%s\n' 'iface eth0 inet static' 'address $cidr' 'gateway $gateway' >/etc/network/interfaces.d/first; ifup eth0"
$ check 'ifdown eth0; ifup eth0'; discard copy
$ guest base "ifdown eth0; echo iface eth0 inet dhcp >/etc/network/interfaces.d/first; ifup eth0 >/dev/null 2>&1"
$ check true; eventually guest copy "grep 'fixed-address $(cat vms/copy/ip);' /var/lib/dhcp/dhclient.eth0.leases"; is_own copy; discard copy base
