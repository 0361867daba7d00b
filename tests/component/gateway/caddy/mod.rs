//! Differential test: the same generated requests and replies pass through the gateway and through Caddy.

mod cases;
mod differences;
mod exchange;

use super::fixture::Cluster;
use super::wire::NAME;
use crate::support::port::reserve_port;
use crate::support::wait::wait_for_async;
use std::net::SocketAddr;
use std::process::Stdio;
use tempfile::TempDir;
use tokio::process::{Child, Command};

struct Caddy {
    address: SocketAddr,
    _process: Child,
    _dir: TempDir,
}

impl Caddy {
    /// None if it is not installed.
    async fn start(cluster: &Cluster, guest: SocketAddr) -> Option<Caddy> {
        let (dir, port) = (tempfile::tempdir().unwrap(), reserve_port());
        let config = format!(
            "{{\n admin off\n auto_https off\n servers {{\n protocols h1 h2\n }}\n }}\n\
             {NAME}:{port} {{\n bind 127.0.0.1\n tls cert.pem key.pem\n reverse_proxy {guest}\n }}\n"
        );
        let (certificate, key) = (cluster.certificate.cert.pem(), cluster.certificate.signing_key.serialize_pem());
        for (name, text) in [("Caddyfile", config), ("cert.pem", certificate), ("key.pem", key)] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        let mut command = Command::new("caddy");
        // It must use no proxy, and write only to its own directory.
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("HOME", dir.path());
        command.arg("run").current_dir(dir.path()).stdin(Stdio::null()).kill_on_drop(true);
        let mut process = command.spawn().ok()?;
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        wait_for_async("caddy to listen", || {
            assert_eq!(process.try_wait().unwrap(), None);
            std::net::TcpStream::connect(address).is_ok()
        })
        .await;
        Some(Caddy { address, _process: process, _dir: dir })
    }
}

mod soak {
    use super::super::fixture::{Gateway, Site};
    use super::super::wire::Guest;
    use super::cases::Case;
    use super::differences::{DIVERGENCES, Difference, INTENDED};
    use super::exchange::observe;
    use super::*;
    use crate::support::random::Random;
    use crate::support::skip;
    use crate::support::wait::with_timeout;
    use std::collections::{BTreeMap, BTreeSet};

    /// Enough for every seed to show each intended difference.
    const CASES: usize = 1_000;

    #[tokio::test]
    async fn the_gateway_differs_from_caddy_only_as_intended() {
        let (cluster, our_guest, caddys_guest) = (Cluster::new(), Guest::start().await, Guest::start().await);
        let Some(caddy) = Caddy::start(&cluster, caddys_guest.address).await else {
            return skip::because("caddy is not installed");
        };
        cluster.set(NAME, Site::public(our_guest.address));
        let (gateway, _daemon) = Gateway::start(&cluster).await;
        let mut random = Random::seeded();
        let mut unseen = BTreeSet::from_iter(INTENDED.iter().map(|intended| intended.reason));
        unseen.extend(DIVERGENCES.iter().map(|divergence| divergence.reason));
        // The first example for each fact.
        let mut unintended = BTreeMap::new();
        for number in 0..CASES {
            let case = Case::generate(&mut random);
            let mut caddys_case = case.clone();
            for divergence in DIVERGENCES {
                let Some(ordinary) = (divergence.ordinary_case)(&caddys_case) else { continue };
                let original = observe(&caddys_case, &cluster, caddy.address, &caddys_guest);
                let facts = with_timeout(format!("{caddys_case:?}"), original).await;
                assert!((divergence.is_caddys_reaction)(&facts), "case {number}: {caddys_case:?}: {facts:?}");
                unseen.remove(divergence.reason);
                caddys_case = ordinary;
            }
            let through_gateway = observe(&case, &cluster, gateway.address, &our_guest);
            let through_caddy = observe(&caddys_case, &cluster, caddy.address, &caddys_guest);
            let both = futures::future::join(through_gateway, through_caddy);
            let (ours, caddys) = with_timeout(format!("{case:?}"), both).await;
            for fact in ours.keys().chain(caddys.keys()).filter(|fact| ours.get(*fact) != caddys.get(*fact)) {
                let (ours, caddys) = (ours.get(fact).map(String::as_str), caddys.get(fact).map(String::as_str));
                let difference = Difference { case: &case, fact, ours, caddys };
                if let Some(intended) = INTENDED.iter().find(|intended| (intended.applies)(&difference)) {
                    unseen.remove(intended.reason);
                    continue;
                }
                unintended.entry(fact.clone()).or_insert_with(|| format!("case {number}: {difference:?}\n"));
            }
        }
        assert!(unintended.is_empty(), "{}", String::from_iter(unintended.into_values()));
        assert!(unseen.is_empty(), "no case shows these differences: {unseen:#?}");
    }
}
