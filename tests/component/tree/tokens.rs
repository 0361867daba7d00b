//! `users/NAME/tokens`: issuing, listing and revoking tokens, their limits, and that only hashes are stored.

use super::harness::{Cluster, read_all, write};
use crate::support::wait::wait_for_async;
use blixard::engine::state::restore::FirstNode;
use blixard::engine::state::rules::RULES_SHARING;
use blixard::engine::state::user::token::Issuer;
use blixard::engine::state::{Command, Principal, TOKENS_MAX, TokenVerb};
use blixard::fs::tree::{Credential, Tree};
use blixard::text::{Code, Refusal};
use blixard::util::token;

/// Writes a line to the user's `tokens` as root, and returns the reply.
pub async fn request(cluster: &Cluster, user: &str, line: &str) -> Result<String, Refusal> {
    let handle = cluster.open_rw(&format!("users/{user}/tokens"));
    write(&*handle, line).await?;
    Ok(String::from_utf8(read_all(&*handle).await?).unwrap().trim().to_owned())
}

pub fn credential(token: &str) -> Credential {
    let (user_id, sha256) = token::parse(token).unwrap();
    Credential::Token { user_id, sha256 }
}

pub fn id_of(token: &str) -> String {
    token::parse(token).unwrap().1[..6].iter().map(|byte| format!("{byte:02x}")).collect()
}

fn user_of(cluster: &Cluster, token: &str) -> String {
    let user = cluster.server.caller(&credential(token), "test", "direct").user;
    assert_eq!(cluster.server.admit(&credential(token)).is_ok(), user != "none");
    user
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_is_its_user_until_it_is_revoked_or_the_user_is_deleted() {
    let cluster = Cluster::new().await;
    let first = request(&cluster, "ann", "issue comment='a scraper'").await.unwrap();
    let second = request(&cluster, "ann", "issue expires=30d").await.unwrap();
    cluster.write("users/ann/ctl", "set role=viewer vms-max=1").await.unwrap();
    assert_eq!([user_of(&cluster, &first), user_of(&cluster, &second)], ["ann", "ann"]);
    assert_eq!(user_of(&cluster, &first.replacen("_2_", "_1_", 1)), "none", "the secret is bound to its user");
    let list = cluster.read("users/ann/tokens").await;
    let row: Vec<&str> = list.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!([row[0], row[1], row[3], row[5]], [id_of(&first).as_str(), "valid", "never", "scraper"], "{list}");

    request(&cluster, "ann", &format!("revoke token={}", id_of(&first))).await.unwrap();
    assert_eq!([user_of(&cluster, &first), user_of(&cluster, &second)], ["none", "ann"]);
    cluster.write("users/ann/ctl", "delete").await.unwrap();
    cluster.write("users/new", "name=ann role=admin").await.unwrap();
    assert_eq!(user_of(&cluster, &second), "none");
    assert_eq!(cluster.read("users/ann/tokens").await.lines().count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_are_bounded_and_expired_ones_do_not_count() {
    let cluster = Cluster::new().await;
    for _ in 1..TOKENS_MAX {
        request(&cluster, "vic", "issue").await.unwrap();
    }
    let brief = request(&cluster, "vic", "issue expires=1s").await.unwrap();
    wait_for_async("the expiry", || cluster.server.admit(&credential(&brief)).is_err()).await;
    assert!(cluster.server.admit(&credential(&brief)).unwrap_err().message.contains("expired at"));
    assert!(cluster.read("users/vic/tokens").await.lines().last().unwrap().contains(" expired "));
    request(&cluster, "vic", "issue").await.unwrap();
    assert_eq!(request(&cluster, "vic", "issue").await.unwrap_err().code, Code::NoSpace);
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_requests_change_nothing_and_never_quote_a_token() {
    let cluster = Cluster::new().await;
    let token = request(&cluster, "ann", "issue").await.unwrap();
    let before = cluster.read("users/ann/tokens").await;
    for (line, code, message) in [
        ("isue", Code::Invalid, "did you mean 'issue'"),
        ("expires=1h", Code::Invalid, "write one line"),
        ("issue\nissue", Code::Invalid, "write one line"),
        ("issue expires=1ms", Code::Invalid, "from 1s to 3650d"),
        ("issue expires=3651d", Code::Invalid, "from 1s to 3650d"),
        ("issue expires=soon", Code::Invalid, "expires="),
        (format!("issue comment={}", "x".repeat(129)).as_str(), Code::Invalid, "at most 128 bytes"),
        ("revoke", Code::Invalid, "give token=ID"),
        (format!("revoke token={token}").as_str(), Code::Invalid, "give token=ID"),
        ("revoke token=000000000000", Code::NotFound, "blixard token list ann"),
    ] {
        let refusal = request(&cluster, "ann", line).await.unwrap_err();
        assert!(refusal.code == code && refusal.message.contains(message), "{line}: {refusal}");
    }
    assert!(cluster.write("users/ann/tokens", "issue").await.unwrap_err().message.contains("would be lost"));
    let verb = TokenVerb::Issue { sha256: [1; 32], comment: String::new(), valid_ms: None };
    let by_ann =
        cluster.engine.submit(Principal::User("ann".into()), vec![Command::Token { user: "ann".into(), verb }]);
    assert_eq!(by_ann.await.unwrap_err().code, Code::Denied);
    assert_eq!(cluster.read("users/ann/tokens").await, before);
    let (log, errors) = (cluster.read("log").await, cluster.read("err").await);
    assert!(log.contains(&format!("users/ann issue token={}", id_of(&token))), "{log}");
    assert!(!(log + &errors).contains(&token[6..30]));
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_need_the_new_rules_and_do_not_survive_a_restore() {
    let old = Cluster::with_rules(RULES_SHARING).await;
    assert!(request(&old, "ann", "issue").await.unwrap_err().message.contains("upgrade"));
    let cluster = Cluster::new().await;
    request(&cluster, "ann", "issue").await.unwrap();
    let restored = cluster.engine.state().restored(&FirstNode { name: "two", address: "", release: "0", now_ms: 0 });
    assert!(restored.unwrap().users.named("ann").unwrap().tokens.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_own_token_ends_with_its_credential() {
    let cluster = Cluster::new().await;
    let ann = || cluster.engine.state().users.named("ann").unwrap().clone();
    let issue = async |by: &str, number, issuer| {
        let verb = TokenVerb::IssueOwn { sha256: [number; 32], comment: String::new(), valid_ms: 86_400_000, issuer };
        cluster.engine.submit(Principal::User(by.into()), vec![Command::Token { user: "ann".into(), verb }]).await
    };
    let uid = Issuer::Uid(ann().uid.unwrap());
    assert_eq!(issue("bob", 1, uid.clone()).await.unwrap_err().code, Code::Denied);
    issue("ann", 1, uid).await.unwrap();
    let expires_ms = cluster.engine.state().now().millis() + 3_600_000;
    issue("ann", 2, Issuer::Certificate { serial: "ab".into(), issued_ms: u64::MAX, expires_ms }).await.unwrap();
    cluster.write("users/ann/ctl", "set uid=4242").await.unwrap();
    assert_eq!(Vec::from_iter(ann().tokens.iter().map(|token| token.expires_ms)), [Some(expires_ms)]);
}
