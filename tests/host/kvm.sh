# tests/host/kvm.sh: one server with KVM and systemd.
# shellcheck shell=bash disable=SC2034,SC2016 # the servers expand the scripts

STEPS=(
    the_daemon_finds_kvm_when_its_module_loads
    a_guest_uses_kvm_and_vhost_net
    a_job_is_held_to_its_memory
    an_upgrade_keeps_the_guest
    a_plugged_card_reaches_only_its_vlan
    a_live_snapshot_restores_the_disk
    a_fork_has_the_memory_and_its_own_address
)

the_daemon_finds_kvm_when_its_module_loads() {
    power_on alpha
    install_package alpha
    on alpha 'modprobe -r kvm_amd kvm'
    create_cluster alpha
    eventually expect tcg status nodes/alpha accelerator
    on alpha 'modprobe kvm_amd'
    eventually expect kvm status nodes/alpha accelerator
    on alpha 'blixard doctor | tee /dev/stderr | grep "^ok *kvm"'
}

a_guest_uses_kvm_and_vhost_net() {
    launch web disk=64M cpus=2
    local qemu
    qemu=/proc/$(status vms/web pid)
    expect '*kvm-vcpu*' on alpha "readlink $qemu/fd/*"
    expect '*/dev/vhost-net*/dev/vhost-net*' on alpha "readlink $qemu/fd/*"
    on alpha "grep -qa '\"direct\":true' $qemu/cmdline; grep -qa io_uring $qemu/cmdline"
    expect '0::/blixard.slice/blixard-guests.service/*' on alpha "cat $qemu/cgroup"
    expect 0 on alpha "cat $qemu/oom_score_adj"
    in_guest web "ping -c 1 -W 30 $LAN_ADDRESS"
}

a_job_is_held_to_its_memory() {
    expect fits on alpha 'blixard run "dd if=/dev/zero of=/dev/null bs=8M count=1 && echo fits" memory=64M --follow'
    expect '*exceeded the limit*' \
        on alpha '! blixard run "dd if=/dev/zero of=/dev/null bs=256M count=1" memory=64M --follow 2>&1'
}

an_upgrade_keeps_the_guest() {
    in_guest web 'echo remembered > /tmp/note'
    on alpha 'before=$(systemctl show -P MainPID blixard)
        DEBIAN_FRONTEND=noninteractive apt-get install -y -qq /srv/newer.deb > /dev/null
        [ "$(systemctl show -P MainPID blixard)" != "$before" ]'
    eventually expect remembered in_guest web 'cat /tmp/note'
}

a_plugged_card_reaches_only_its_vlan() {
    on alpha 'ip link add trunk up type bridge vlan_filtering 1
        for vlan in 7 8; do
            ip netns add vlan$vlan
            ip link add port$vlan up master trunk type veth peer name eth0 netns vlan$vlan
            bridge vlan add dev port$vlan vid $vlan
            ip -n vlan$vlan link set eth0 up
            ip -n vlan$vlan link add tagged up link eth0 type vlan id $vlan
            ip -n vlan$vlan addr add 10.77.0.$vlan/24 dev tagged
        done
        ip addr add 10.77.0.1/24 dev trunk
        blixard new ipam name=seven bridge=trunk vlan=7 network=10.77.0.0/24 range=10.77.0.100-10.77.0.110
        blixard vm add-nic web name=lan pool=seven'
    eventually in_guest web 'ping -c 1 -W 5 10.77.0.7'
    in_guest web '! ping -c 1 -W 5 10.77.0.8 && ! ping -c 1 -W 5 10.77.0.1'
    on alpha 'blixard vm remove-nic web name=lan; blixard write ipam/seven/ctl delete'
}

a_live_snapshot_restores_the_disk() {
    write_disk web before
    on alpha 'blixard snapshot create web first'
    write_disk web after
    on alpha 'blixard stop web; blixard snapshot revert web first; blixard start web'
    await_guest web
    expect before read_disk web
}

a_fork_has_the_memory_and_its_own_address() {
    in_guest web 'echo remembered > /tmp/note'
    on alpha 'blixard suspend web; blixard start --ready web; blixard snapshot create web warm --memory
        blixard fork web/warm name=copy'
    expect remembered in_guest copy 'cat /tmp/note'
    expect '*kvm-vcpu*' on alpha "readlink /proc/$(status vms/copy pid)/fd/*"
    in_guest web "ping -c 1 -W 30 $(status vms/copy ip)"
}
