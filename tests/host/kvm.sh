# tests/host/kvm.sh: one server with KVM, systemd and ufw.
# shellcheck shell=bash disable=SC2034,SC2016 # the servers expand the scripts

STEPS=(
    the_daemon_finds_kvm_when_its_module_loads
    a_guest_uses_kvm_and_vhost_net
    a_job_is_held_to_its_memory
    an_upgrade_keeps_the_guest
    the_remedy_for_ufw_is_whole
    a_live_snapshot_restores_the_disk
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

the_remedy_for_ufw_is_whole() {
    on alpha 'ufw allow ssh; ufw --force enable'
    in_guest web '! nslookup -type=a web.blixard'
    on alpha "$(on alpha '! blixard doctor --json' | jq -r 'map(select(.check == "firewall"))[0].remedy')"
    on alpha 'blixard doctor | grep "^ok *firewall"'
    in_guest web "nslookup -type=a web.blixard; udhcpc -n -q -s /bin/true; ping -c 1 -W 30 $LAN_ADDRESS"
}

a_live_snapshot_restores_the_disk() {
    write_disk web before
    on alpha 'blixard snapshot create web first'
    write_disk web after
    on alpha 'blixard stop web; blixard snapshot revert web first; blixard start web'
    await_guest web
    expect before read_disk web
}
