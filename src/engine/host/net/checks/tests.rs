//! The checks, on rules as iptables and nft list them.

use super::rules::Table;
use super::traffic::Host;
use super::*;

const DOCKER: &str = "-P INPUT ACCEPT\n-P FORWARD DROP\n-N DOCKER-USER\n-A FORWARD -j DOCKER-USER
-A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -i docker0 ! -o docker0 -j ACCEPT\n";
const FORWARDED: &str = "guests' connections to other hosts and other hosts' connections to published ports";

fn pool(network: &str, gateway: &str) -> PoolNeeds {
    PoolNeeds {
        name: "a".to_owned(),
        network: network.parse().unwrap(),
        gateway: gateway.parse().ok(),
        bridge: None,
        dhcp: true,
        dns: true,
        nat: true,
        has_leases: false,
    }
}

fn needs() -> Needs {
    Needs { pools: vec![pool("10.42.0.0/16", "10.42.0.1")], ..Needs::default() }
}

fn host() -> Host {
    Host { uplink: "eth0".to_owned(), ..Host::default() }
}

fn finding(rules: &str, needs: &Needs, host: &Host) -> Finding {
    firewall::judge(&[iptables::parse("iptables-nft", rules)], needs, host).remove(0)
}

/// What the rules block; empty if nothing.
fn blocked(rules: &str, needs: &Needs, host: &Host) -> String {
    finding(rules, needs, host).detail.split_once(" blocks ").map(|(_, what)| what.to_owned()).unwrap_or_default()
}

/// The rules after the fix, which adds its jumps at the end.
fn fixed(rules: &str, needs: &Needs, host: &Host) -> String {
    let fix = finding(rules, needs, host).fix.unwrap();
    let kept = rules.lines().filter(|line| !line.contains("blixard"));
    let added = fix.lines().filter(|line| line.starts_with("-A "));
    let jumps = ["-A INPUT -j blixard-INPUT", "-A FORWARD -j blixard-FORWARD", ""];
    Vec::from_iter(kept.chain(added).chain(jumps)).join("\n")
}

#[test]
fn rules_are_followed_in_order_and_through_jumps() {
    let blocked = |more: &str| blocked(&format!("{DOCKER}{more}"), &needs(), &host());
    let replies = "-A FORWARD -m state --state ESTABLISHED -j ACCEPT";
    assert_eq!(blocked(""), FORWARDED);
    assert_eq!(blocked("-A DOCKER-USER -i bx+ -j ACCEPT"), FORWARDED, "the replies are dropped");
    assert_eq!(blocked("-A DOCKER-USER -i bx+ -j ACCEPT\n-A DOCKER-USER -o bx+ -j ACCEPT"), "");
    assert_eq!(blocked("-A DOCKER-USER -j RETURN\n-A DOCKER-USER -j ACCEPT"), FORWARDED);
    assert_eq!(blocked(&format!("{replies}\n-A FORWARD -s 10.42.0.0/16 -j ACCEPT")), FORWARDED.split_at(39).1);
    assert_eq!(blocked("-A FORWARD -i bx+ -o eth0 -j ACCEPT\n-A FORWARD -d 10.0.0.0/8 -j ACCEPT"), "");
}

#[test]
fn other_programs_rules_do_not_hide_a_drop() {
    for rule in [
        "-m mark --mark 0x40000/0xff0000 -j ACCEPT",
        "-o tailscale0 -j ACCEPT",
        "-p icmp -j ACCEPT",
        "-m physdev --physdev-is-bridged -j ACCEPT",
        "-m limit --limit 3/min -j LOG --log-prefix \"x -j ACCEPT \"",
        "-m comment --comment \"a \\\" -j ACCEPT \" -j LOG",
    ] {
        assert_eq!(blocked(&format!("{DOCKER}-A FORWARD {rule}"), &needs(), &host()), FORWARDED, "{rule}");
    }
}

#[test]
fn only_a_certain_drop_is_a_problem() {
    for rules in [
        "-P FORWARD ACCEPT\n-A FORWARD -p tcp -m tcp --dport 25 -j DROP",
        "-P FORWARD ACCEPT\n-A FORWARD -m set --match-set banned src -j DROP",
        "-P FORWARD ACCEPT\n-A FORWARD -i bxabcde-p2 -j DROP",
        "-P FORWARD ACCEPT\n-A FORWARD -i bx+ -d 192.168.0.0/16 -j REJECT --reject-with icmp-port-unreachable",
        "-P FORWARD DROP\n-A FORWARD -m set --match-set trusted src -j ACCEPT",
    ] {
        assert_eq!(blocked(rules, &needs(), &host()), "", "{rules}");
    }
}

#[test]
fn a_port_is_closed_only_if_no_client_reaches_it() {
    let needs = Needs { ingress: vec!["0.0.0.0:443".parse().unwrap()], ..Needs::default() };
    let host = Host { other_interfaces: vec!["wg0".to_owned()], ..host() };
    let blocked = |rule: &str| blocked(&format!("-P INPUT DROP\n-A INPUT {rule} -j ACCEPT"), &needs, &host);
    for rule in ["-i lo", "-s 127.0.0.0/8", "-p udp --dport 443", "-p tcp -m multiport --dports 22,8000:9000"] {
        assert_eq!(blocked(rule), "port 443/tcp for [ingress]", "{rule}");
    }
    for rule in ["-i wg0", "-s 192.0.2.0/24 -p tcp --dport 443", "-p tcp -m multiport --dports 80,400:500"] {
        assert_eq!(blocked(rule), "", "{rule}");
    }
}

#[test]
fn the_tunnels_need_a_rule_without_state() {
    let peer = |address: &str| Needs { peer_address: Some(address.to_owned()), ..Needs::default() };
    let rules = "-P INPUT DROP\n-A INPUT -m conntrack --ctstate NEW -j ACCEPT";
    assert_eq!(blocked(rules, &peer("alpha!5640"), &host()), "port 5640/udp for the other nodes");
    assert_eq!(blocked(rules, &peer("127.0.0.1!5640"), &host()), "");
}

#[test]
fn a_bridge_of_the_host_is_affected_only_through_br_netfilter() {
    let lan = PoolNeeds { bridge: Some("br0".to_owned()), ..pool("192.0.2.0/24", "192.0.2.1") };
    let needs = Needs { pools: vec![lan], ..Needs::default() };
    let host = |filters_bridges| Host { bridges: vec!["br0".to_owned()], filters_bridges, ..host() };
    assert_eq!(blocked(DOCKER, &needs, &host(false)), "");
    assert_eq!(blocked(DOCKER, &needs, &host(true)), "guests' traffic on the bridge br0");
    assert_eq!(blocked(&fixed(DOCKER, &needs, &host(true)), &needs, &host(true)), "");
    assert!(!fixed(DOCKER, &self::needs(), &host(false)).contains("physdev"));
}

#[test]
fn a_second_fix_keeps_the_ports_of_the_first() {
    let with_port = |port| Needs { ingress: vec![([0, 0, 0, 0], port).into()], ..needs() };
    // iptables lists the module that `--dport` implies.
    let once = fixed("-P INPUT DROP\n-P FORWARD DROP", &with_port(443), &host()).replace(" --dport", " -m x --dport");
    let twice = fixed(&once, &with_port(80), &host());
    assert_eq!([443, 80].map(|port| blocked(&twice, &with_port(port), &host())), ["", ""]);
    assert_eq!(blocked(&twice, &with_port(53), &host()), "port 53/tcp for [ingress]");
}

#[test]
fn the_manager_is_named_and_gets_its_own_fix() {
    let docker = finding(DOCKER, &needs(), &host());
    assert_eq!((docker.level, docker.detail), (Level::Failure, format!("Docker's FORWARD policy blocks {FORWARDED}")));
    let ufw = finding(&format!("{DOCKER}-N ufw-user-input"), &needs(), &host());
    assert!(ufw.detail.starts_with("ufw blocks") && ufw.fix.unwrap().contains("/etc/ufw/after.rules"));
}

#[test]
fn firewalld_opens_a_port_in_the_zone_of_the_uplink() {
    let json = r#"{"nftables": [
        {"chain": {"family": "inet", "table": "firewalld", "name": "filter_INPUT", "hook": "input", "policy": "drop"}},
        {"rule": {"family": "inet", "table": "firewalld", "chain": "filter_INPUT", "expr": [
            {"match": {"op": "==", "left": {"meta": {"key": "iifname"}}, "right": "eth0"}},
            {"goto": {"target": "filter_IN_external"}}]}}]}"#;
    let tables: Vec<Table> = nftables::parse(json.as_bytes()).unwrap();
    let needs = Needs { ingress: vec!["[::]:443".parse().unwrap()], ..Needs::default() };
    let fix = firewall::judge(&tables, &needs, &host()).remove(0).fix.unwrap();
    assert_eq!(fix, "firewall-cmd --permanent --zone=external --add-port=443/tcp\nfirewall-cmd --reload\n");
}

#[test]
fn a_clash_degrades_a_node_only_if_the_pool_is_needed() {
    let unused = pool("10.1.0.0/16", "10.1.0.1");
    let used = PoolNeeds { has_leases: true, ..unused.clone() };
    let clash = || Some("it clashes".to_owned());
    for (probed, has_other_pools, level) in [
        (vec![(&unused, clash())], false, Level::Failure),
        (vec![(&unused, clash())], true, Level::Warning),
        (vec![(&unused, clash()), (&used, None)], false, Level::Warning),
        (vec![(&used, clash()), (&used, None)], false, Level::Failure),
    ] {
        let findings = subnets::judge(&probed, has_other_pools);
        assert_eq!((findings[0].level, summary(&findings).is_some()), (level, level == Level::Failure));
    }
}
