//! Certificates for names: the weekly budget, and the CA's time of renewal.

use crate::cluster::{Cluster, new_vm, spec, user};
use blixard::engine::state::ingress::{Certificate, IngressReport, Issued, Issuer, Listener};
use blixard::engine::state::rules::{RULES_CALLS, RULES_VOLUME_LIFECYCLE};
use blixard::engine::state::{Command, Principal, SettingsChanges};
use std::sync::Arc;

const DAY_MS: u64 = 86_400_000;
const CA: &str = "https://ca.example/directory";

fn set(cluster: &mut Cluster, changes: SettingsChanges) {
    cluster.submit_ok(user("root"), Command::SettingsSet { changes });
}

/// The VMs `a`, `b` and `c` are private, and `x` and `y` public.
fn with_sites() -> Cluster {
    let mut cluster = Cluster::new();
    let listener = Listener { port: Some(443), ..Listener::default() };
    cluster.submit_ok(Principal::Agent, Command::Ingress(IngressReport::Listener(listener)));
    let changes =
        SettingsChanges { domain: Some("apps.example".to_owned()), acme: Some(CA.to_owned()), ..Default::default() };
    set(&mut cluster, changes);
    for name in ["a", "b", "c", "x", "y"] {
        let mut spec = spec();
        spec.serving.http = vec![80.try_into().unwrap()];
        spec.serving.public = Some(name >= "x");
        cluster.submit_ok(user("root"), new_vm(Some(name), spec));
    }
    cluster
}

fn issued_on(day: u64) -> Issued {
    Issued {
        issuer: Issuer::Acme(CA.to_owned()),
        key: String::new(),
        sealed: Vec::new(),
        from_ms: day * DAY_MS,
        until_ms: (day + 90) * DAY_MS,
        first_from_ms: None,
        renew_ms: None,
    }
}

fn report(vm: &str, issued: Issued) -> Command {
    let record = Some(Arc::new(Certificate { issued: Some(issued), ..Certificate::default() }));
    Command::Ingress(IngressReport::Certificate { name: format!("{vm}.apps.example"), record })
}

/// The VMs that the budget postpones, each with its day.
fn waiting(cluster: &Cluster, day: u64) -> String {
    let mut words = Vec::new();
    for order in cluster.state.planned_orders(day * DAY_MS).iter().filter(|order| order.is_over_budget) {
        words.push(format!("{}:{}", &order.name[..1], order.due_ms / DAY_MS));
    }
    words.join(" ")
}

#[test]
fn private_names_leave_half_of_a_weeks_budget_to_public_ones() {
    let mut cluster = with_sites();
    cluster.submit_ok(Principal::Agent, report("a", issued_on(10)));
    assert_eq!((cluster.state.acme_budget(), waiting(&cluster, 11).as_str()), (None, ""));
    set(&mut cluster, SettingsChanges { acme_budget: Some(2), ..Default::default() });
    assert_eq!(waiting(&cluster, 11), "b:17 c:17");
    cluster.submit_ok(Principal::Agent, report("x", issued_on(12)));
    assert_eq!(waiting(&cluster, 12), "b:19 c:19 y:17");
    assert_eq!(waiting(&cluster, 17), "b:19 c:19");
    // A renewal does not count.
    cluster.submit_ok(Principal::Agent, report("a", Issued { first_from_ms: Some(10 * DAY_MS), ..issued_on(18) }));
    assert_eq!(waiting(&cluster, 19), "");
}

#[test]
fn lets_encrypt_has_a_budget_by_default() {
    let mut cluster = with_sites();
    let acme = Some("https://acme-v02.api.letsencrypt.org/directory".to_owned());
    set(&mut cluster, SettingsChanges { acme, acme_budget: Some(300), ..Default::default() });
    assert_eq!(cluster.state.acme_budget(), Some(300));
    set(&mut cluster, SettingsChanges { acme_budget: Some(0), ..Default::default() });
    assert_eq!(cluster.state.acme_budget(), Some(40));
}

#[test]
fn a_suggested_time_of_renewal_needs_the_new_rules() {
    assert_eq!(report("a", issued_on(1)).since(), RULES_VOLUME_LIFECYCLE);
    assert_eq!(report("a", Issued { renew_ms: Some(DAY_MS), ..issued_on(1) }).since(), RULES_CALLS);
}
