//! Users who are bound to an account at an OpenID provider, and their logins.

use super::harness::Cluster;
use super::tokens::{credential, request};
use blixard::engine::state::user::external::LOGINS_MAX;
use blixard::engine::state::user::token::{Issuer, login_serial};
use blixard::engine::state::{Command, ExternalId, ExternalLogin, ExternalVerb, Principal, Role, TokenVerb};
use blixard::fs::tree::{Credential, Tree};
use blixard::text::{Code, hex};

fn id(subject: &str) -> ExternalId {
    ExternalId { issuer: "https://id".into(), subject: subject.into() }
}

fn login(subject: &str, name: &str, number: u8) -> Command {
    let login = ExternalLogin {
        id: id(subject),
        name: name.into(),
        role: Role::Viewer,
        sha256: [number; 32],
        valid_ms: 3_600_000,
    };
    Command::External(ExternalVerb::LogIn(login))
}

fn certificate(number: u8, expires_ms: u64) -> Credential {
    Credential::Certificate { name: "zoe".into(), serial: hex(login_serial(&[number; 32])), issued_ms: 0, expires_ms }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_admin_binds_a_name_that_was_in_use() {
    let cluster = Cluster::new().await;
    cluster.report(login("1", "zoe", 1)).await;
    cluster.write("users/zoe/ctl", "delete").await.unwrap();
    for name in ["ann", "zoe", "root", "agent", "none", "", "42"] {
        let refusal = cluster.engine.submit(Principal::Agent, vec![login("1", name, 2)]).await.unwrap_err();
        assert!(refusal.message.contains("bind a user to issuer=https://id subject=1"), "{refusal}");
    }
    let bind = Command::External(ExternalVerb::Bind { user: "ann".into(), id: Some(id("1")) });
    for command in [bind.clone(), login("1", "other", 2)] {
        cluster.engine.submit(Principal::User("ann".into()), vec![command]).await.unwrap_err();
    }
    cluster.submit(bind).await;
    let twice = cluster.write("users/root/ctl", "bind issuer=https://id subject=1").await;
    assert_eq!(twice.unwrap_err().code, Code::Exists);
    cluster.report(login("1", "root", 2)).await;
    let status = cluster.read("users/ann/status").await;
    assert!(["role viewer\n", "uid 1001\n", "subject 1\n"].iter().all(|line| status.contains(line)), "{status}");
    cluster.write("users/ann/ctl", "unbind").await.unwrap();
    assert!(!cluster.read("users/ann/tokens").await.contains("valid"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_takes_along_all_that_it_has_issued() {
    let cluster = Cluster::new().await;
    let admits = |credential| cluster.server.admit(&credential).is_ok();
    for number in 0..=LOGINS_MAX as u8 {
        cluster.report(login("1", "zoe", number)).await;
    }
    assert_eq!(
        [certificate(0, u64::MAX), certificate(1, u64::MAX), certificate(1, 1)].map(admits),
        [false, true, false]
    );
    let issuer = Issuer::Certificate { serial: hex(login_serial(&[1; 32])), issued_ms: 0, expires_ms: u64::MAX };
    let verb = TokenVerb::IssueOwn { sha256: [99; 32], comment: String::new(), valid_ms: 3_600_000, issuer };
    cluster.submit(Command::Token { user: "zoe".into(), verb }).await;
    let from_admin = request(&cluster, "zoe", "issue").await.unwrap();

    cluster.report(Command::External(ExternalVerb::EndLogins(id("1")))).await;
    assert!(!admits(certificate(1, u64::MAX)) && admits(credential(&from_admin)));
    assert_eq!(cluster.read("users/zoe/tokens").await.matches("valid").count(), 1);
}
