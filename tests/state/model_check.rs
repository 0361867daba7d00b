//! Random command sequences, compared with the model after each step.

use crate::cluster::{Cluster, NODE, image, user};
use crate::model::{Model, ModelVm};
use crate::steps::Step;
use crate::table::{rows, sections};
use crate::transitions::{errno, row_of};
use blixard::engine::state::{LOCKED_OUT_USER, Principal, Vm};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{FileFailurePersistence, RngAlgorithm, TestRng, TestRunner};

/// The cluster's VMs in the model's representation.
fn as_model(cluster: &Cluster) -> Vec<(u64, ModelVm)> {
    let model = |vm: &Vm| ModelVm {
        name: vm.name.as_deref().map(str::to_owned),
        spec: (*vm.spec).clone(),
        owner: vm.owner.to_string(),
        row: row_of(vm),
        generation: vm.power.generation(),
        version: vm.version,
        ip: vm.ip.unwrap(),
        allocated_bytes: vm.power.run().allocated_bytes,
        placed: vm.power.node().is_some(),
        failures: vm.power.retries().failures,
        ready: vm.power.is_guest_ready(),
        started_ms: vm.power.run().started.map(|at| at.millis()),
        stop_grace_ms: vm.power.run().stop_grace_ms,
    };
    cluster.state.vms.iter().map(|vm| (vm.id.0, model(vm))).collect()
}

/// Applies the steps and compares each result with the model.
pub fn check_against_model(steps: &[Step]) -> Cluster {
    let (mut cluster, mut model) = (Cluster::new(), Model::new());
    for step in steps {
        cluster.now_ms += step.wait_ms;
        let commands = step.commands(&cluster);
        let descriptions: Vec<String> = commands.iter().map(ToString::to_string).collect();
        let outcome = cluster.submit_all(step.by.clone(), commands.clone()).map_err(|refusal| errno(refusal.code));
        let expected = model.apply_all(cluster.now_ms, &step.by, &commands);
        assert_eq!(outcome, expected, "{:?}: {}", step.by, descriptions.join("; "));
        let mut vms: Vec<(u64, ModelVm)> = model.vms.clone().into_iter().collect();
        vms.sort_by_key(|(id, _)| *id);
        assert_eq!(as_model(&cluster), vms, "after {:?}: {}", step.by, descriptions.join("; "));
        let bound = cluster
            .state
            .users
            .iter()
            .filter_map(|user| Some((user.external.clone()?, (user.name.clone(), user.tokens.len()))));
        assert_eq!(model.bound, bound.collect());
        for uid in 0..4 {
            let is_locked_out = cluster.state.users.caller_name_of_uid(uid) == LOCKED_OUT_USER;
            assert_eq!(is_locked_out, model.is_locked_out(uid), "uid {uid}");
        }
        let leases: usize = cluster.state.ipam.pools().map(|pool| pool.leases().len()).sum();
        assert_eq!(leases, vms.len());
        assert_eq!(
            cluster.state.scheduler.allocated(NODE).memory_bytes,
            vms.iter().map(|(_, vm)| vm.allocated_bytes).sum::<u64>()
        );
    }
    cluster
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("regressions"))),
        ..ProptestConfig::default()
    })]

    #[test]
    fn random_commands_match_the_model(steps in proptest::collection::vec(any::<Step>(), 1..120)) {
        check_against_model(&steps);
    }
}

/// Guards the generator's coverage: otherwise the model might only be compared on rejections.
#[test]
fn random_commands_reach_every_row_of_the_table() {
    let rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    let mut runner = TestRunner::new_with_rng(ProptestConfig::default(), rng);
    // This row needs a drain, which a single node has no target for.
    let mut missing: Vec<String> = rows(&sections()["verbs"]).into_iter().filter(|row| row != "P/stopping").collect();
    for _ in 0..200 {
        let steps = proptest::collection::vec(any::<Step>(), 120).new_tree(&mut runner).unwrap().current();
        let mut cluster = Cluster::new();
        for step in steps {
            cluster.now_ms += step.wait_ms;
            let commands = step.commands(&cluster);
            let _refused = cluster.submit_all(step.by.clone(), commands);
            missing.retain(|row| !cluster.state.vms.iter().any(|vm| row_of(vm) == *row));
        }
        if missing.is_empty() {
            return;
        }
    }
    panic!("never reached: {missing:?}");
}

#[test]
fn model_and_cluster_start_in_the_same_state() {
    let (mut cluster, mut model) = (Cluster::new(), Model::new());
    for (by, command) in
        [(user("root"), image("other")), (user("eve"), image("third")), (Principal::Agent, image("tiny"))]
    {
        let outcome = cluster.submit_all(by.clone(), vec![command.clone()]).map_err(|refusal| errno(refusal.code));
        assert_eq!(outcome, model.apply_all(cluster.now_ms, &by, &[command]));
    }
}
