//! Who may open a VM's name.
//!
//! A browser shows a pass: the grant of its login, sealed with the cluster key for one name of one VM. Every node can
//! check it, and none stores it.

use crate::Server;
use crate::core::permissions::check_grant;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use blixard_engine::until;
use blixard_engine_state::ingress::Site;
use blixard_engine_state::{AccessTarget, Permission, UserId};
use blixard_fs_tree::Tree;
use blixard_fs_tree::logins::Grant;
use blixard_gateway::ingress::protocol::{Decision, Proof, Target, Verdict, Visitor};
use blixard_text::Refusal;
use serde::{Deserialize, Serialize};
use std::time::Duration;

const PASS_LIFETIME: Duration = Duration::from_secs(12 * 3_600);

#[derive(Serialize, Deserialize)]
struct Pass {
    grant: Grant,
    expires_ms: u64,
    /// Its user's logouts when it was issued. None for a token.
    logouts: Option<u64>,
}

fn logouts_of(server: &Server, grant: &Grant) -> u64 {
    server.state().ingress.logouts.get(&UserId(grant.user_id)).copied().unwrap_or(0)
}

fn context(host: &str, site: Site, browser: &str) -> String {
    format!("pass {host} {} {browser}", site.vm)
}

/// `left` is the remaining time of the login that has the grant.
pub(crate) async fn issue_pass(
    server: &Server,
    grant: Grant,
    left: Duration,
    host: &str,
    browser: &str,
) -> Result<String, Refusal> {
    let lifetime_ms = u64::try_from(left.min(PASS_LIFETIME).as_millis()).unwrap_or(0);
    let expires_ms = server.now()?.millis().saturating_add(lifetime_ms);
    let pass = Pass { logouts: Some(logouts_of(server, &grant)), grant, expires_ms };
    let site = server.state().site(host);
    let (Some(site), Verdict::Admitted { .. }) = (site, judge(server, site, Some(&pass))) else {
        return Err(Refusal::denied(format!("no permission: {host} is not the name of a VM that you may use")));
    };
    let keys = server.key_store().ok_or_else(|| Refusal::fault("this node has no key store"))?;
    let plain = postcard::to_stdvec(&pass).map_err(|error| Refusal::fault(error.to_string()))?;
    let sealed = keys.key_for_writing().await?.seal(&context(host, site, browser), &plain);
    Ok(URL_SAFE_NO_PAD.encode(sealed.map_err(|error| Refusal::fault(error.to_string()))?))
}

async fn open_pass(server: &Server, context: &str, text: &str) -> Option<Pass> {
    let sealed = URL_SAFE_NO_PAD.decode(text).ok()?;
    let id = server.state().secrets.keys.current()?.to_owned();
    let ring = server.key_store()?.ring_with(&id).await.ok()?;
    postcard::from_bytes(&ring.get(&id)?.open(context, &sealed).ok()?).ok()
}

fn judge(server: &Server, site: Option<Site>, pass: Option<&Pass>) -> Verdict {
    let Some(site) = site else { return Verdict::UnknownName };
    let state = server.state();
    let current = pass.filter(|pass| !time_left(server, pass).is_zero());
    match current.and_then(|pass| check_grant(server, &state, &pass.grant).ok()) {
        Some(user) if state.may(&user.name, AccessTarget::Vm(site.vm), Permission::Use) => {
            Verdict::Admitted { user: Some(user.name.clone()) }
        }
        _ if site.is_public => Verdict::Admitted { user: None },
        Some(user) => Verdict::Forbidden { user: user.name.clone() },
        None => Verdict::NeedsLogin,
    }
}

fn time_left(server: &Server, Pass { grant, expires_ms, logouts }: &Pass) -> Duration {
    if logouts.is_some_and(|before| before < logouts_of(server, grant)) {
        return Duration::ZERO;
    }
    let own = Duration::from_millis(server.now().map_or(0, |now| expires_ms.saturating_sub(now.millis())));
    own.min(server.time_left(&grant.credential).unwrap_or(own))
}

fn cors_of(server: &Server, site: Option<Site>) -> Vec<String> {
    let state = server.state();
    let vm = site.and_then(|site| state.vms.get(site.vm));
    vm.map(|vm| vm.spec.serving.cors.clone()).unwrap_or_default()
}

/// The decision about a visitor.
pub struct Admission {
    pub verdict: Verdict,
    pub site: Option<Site>,
    host: String,
    pass: Option<Pass>,
    /// None for a browser's cookie, which no other origin can use. A change of `cors=` therefore cuts no such visit.
    cors: Option<Vec<String>>,
}

impl Admission {
    pub async fn of(server: &Server, Visitor { host, proof }: Visitor) -> Admission {
        let site = server.state().site(&host);
        let has_cookie = matches!(proof, Some(Proof::Pass { .. }));
        let cors = (!has_cookie).then(|| cors_of(server, site));
        let pass = match proof.zip(site) {
            Some((Proof::Token { user_id, sha256 }, _)) => {
                Some(Pass { grant: Grant::of_token(user_id, sha256), expires_ms: u64::MAX, logouts: None })
            }
            Some((Proof::Pass { pass, browser }, site)) => {
                open_pass(server, &context(&host, site, &browser), &pass).await
            }
            None => None,
        };
        Admission { verdict: judge(server, site, pass.as_ref()), site, host, pass, cors }
    }

    pub fn decision(&self) -> Decision {
        let target = self.site.map(|site| Target { vm: site.vm.0, port: site.port });
        Decision { verdict: self.verdict.clone(), target, cors: self.cors.clone().unwrap_or_default() }
    }

    /// Resolves when the name leads elsewhere, or the verdict or `cors=` has changed.
    pub async fn outdated(&self, server: &Server) {
        let target = |site: Site| (site.vm, site.port);
        let has_changed = || {
            let site = server.state().site(&self.host);
            site.map(target) != self.site.map(target)
                || judge(server, site, self.pass.as_ref()) != self.verdict
                || self.cors.as_ref().is_some_and(|cors| *cors != cors_of(server, site))
        };
        let left = match (&self.verdict, &self.pass) {
            (Verdict::Admitted { user: Some(_) }, Some(pass)) => time_left(server, pass),
            _ => Duration::MAX,
        };
        let _expired = tokio::time::timeout(left, until(server.engine(), has_changed)).await;
    }
}
