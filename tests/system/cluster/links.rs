//! Broken links of the leader, with the default lease.

mod soak {
    use crate::cluster::lab::{Lab, NAMES, await_convergence, cluster_with_hypervisor, leader};
    use std::time::Duration;

    /// Longer than the lease with its drift and grace.
    const OUTAGE: Duration = Duration::from_secs(20);

    #[test]
    fn no_guest_restarts_while_a_majority_reaches_its_node() {
        let lab = Lab::new(3);
        let nodes = cluster_with_hypervisor("qemu", &lab, 3);
        for name in &NAMES[..3] {
            nodes[0].blixard(&["launch", "tiny", name, "memory=128M", "ha=restart", &format!("node={name}")]);
        }
        let pid = |index: usize| nodes[index].value(&format!("vms/{}/status", NAMES[index]), "pid");
        for is_firewall in [false, false, false, true] {
            await_convergence(&nodes);
            let leader = leader(&nodes);
            let followers = [1, 2].map(|step| (leader + step) % 3);
            let before = [0, 1, 2].map(pid);
            match is_firewall {
                false => lab.drop_traffic(&[(leader, followers[0]), (followers[0], leader)]),
                true => lab.drop_inbound(leader),
            }
            std::thread::sleep(OUTAGE);
            for index in followers.into_iter().chain((!is_firewall).then_some(leader)) {
                nodes[index].read("sync");
                assert!(before[index].is_some() && pid(index) == before[index], "{}", nodes[index].read("vms/list"));
            }
            lab.heal();
        }
        await_convergence(&nodes);
        nodes[0].blixard(&["kill", "--all"]);
    }
}
