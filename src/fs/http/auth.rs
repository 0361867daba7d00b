//! Authentication: maps the token or the cookie of a request to a caller.
//!
//! A connection that has presented either is registered as a session. That bounds each user's connections, and lets
//! the tree close them when the token is revoked or the user is deleted.

use super::cookie::LoginCookie;
use super::cross_site;
use super::options::ServerOptions;
use super::provider::Provider;
use super::proxy::Proxy;
use super::response::HttpError;
use axum::extract::FromRequestParts;
use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use blixard_fs_tree::logins;
use blixard_fs_tree::sessions::{ConnectionIdentity, SessionGuard, SessionInfo, Sessions};
use blixard_fs_tree::{Caller, Credential, Tree};
use blixard_ninep::tls::https::HttpsAcceptor;
use blixard_text::{Code, Refusal};
use blixard_util::token;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

pub(super) const DIALECT: &str = "http";

/// The client of one connection. The listener adds it to each request.
pub(super) struct Peer {
    pub(super) tree: Arc<dyn Tree>,
    pub(super) sessions: Arc<Sessions>,
    pub(super) provider: Option<Arc<dyn Provider>>,
    tls: Option<HttpsAcceptor>,
    proxy: Option<Proxy>,
    from: SocketAddr,
    /// The last valid token. It can change, because a proxy sends the requests of several users over one connection.
    login: watch::Sender<Option<Arc<Login>>>,
    /// The work that takes over the connection once it has switched protocols.
    upgrade: Mutex<Option<BoxFuture<'static, ()>>>,
}

/// The use of one token on one connection.
struct Login {
    guard: SessionGuard,
    expires: Option<Instant>,
}

impl Login {
    /// Returns the reason once the token has expired or the session has been terminated.
    async fn ended(&self) -> String {
        tokio::select! {
            why = self.guard.session().terminated() => why,
            () = sleep_until(self.expires.unwrap_or_else(Instant::now)), if self.expires.is_some() => {
                match self.guard.session().identity.credential {
                    Credential::Browser { .. } => logins::ended().message,
                    _ => "no permission: the token has expired".to_owned(),
                }
            }
        }
    }
}

impl Peer {
    pub(super) fn new(tree: Arc<dyn Tree>, options: ServerOptions, from: SocketAddr) -> Peer {
        let ServerOptions { sessions, provider, tls, proxy, .. } = options;
        Peer { tree, sessions, provider, tls, proxy, from, login: watch::Sender::new(None), upgrade: Mutex::default() }
    }

    pub(super) fn set_upgrade(&self, work: BoxFuture<'static, ()>) {
        *self.upgrade.lock() = Some(work);
    }

    pub(super) fn take_upgrade(&self) -> Option<BoxFuture<'static, ()>> {
        self.upgrade.lock().take()
    }

    pub(super) fn cookie<'r>(&self, headers: &'r HeaderMap) -> LoginCookie<'r> {
        LoginCookie::of(headers, self.tls.is_some(), self.proxy.as_ref())
    }

    /// Checks that a request is addressed to this node, and is not from another site's page.
    pub(super) fn check_site(&self, headers: &HeaderMap) -> Result<(), Refusal> {
        cross_site::check_strictly(headers, self.tls.as_ref(), self.proxy.as_ref())
    }

    /// Logs a failed authentication, and returns its response.
    pub(super) fn reject(&self, refusal: Refusal) -> HttpError {
        blixard_util::warn!(from = %self.from, why = %refusal, "an HTTP request was refused");
        match refusal.code {
            Code::Denied => HttpError::new(StatusCode::UNAUTHORIZED, refusal.message),
            _ => refusal.into(),
        }
    }

    /// Waits for the first valid token.
    pub(super) async fn logged_in(&self) {
        // `self` keeps the channel open.
        let _open = self.login.subscribe().wait_for(Option::is_some).await.is_ok();
    }

    /// Returns the reason once the token that was presented last has ended.
    pub(super) async fn login_ended(&self) -> String {
        let mut logins = self.login.subscribe();
        loop {
            let login = logins.borrow_and_update().clone();
            let ended = async {
                match &login {
                    Some(login) => login.ended().await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                _replaced = logins.changed() => {}
                why = ended => return why,
            }
        }
    }

    /// A token comes before the cookie, except for a password that a browser has cached and adds to a page's requests.
    fn access(&self, headers: &HeaderMap) -> Result<Access, HttpError> {
        let is_cached = |value: &[u8]| value.starts_with(b"Basic ") && cross_site::is_from_script(headers);
        let has_token = headers.get(AUTHORIZATION).is_some_and(|value| !is_cached(value.as_bytes()));
        let secret = if has_token { None } else { self.cookie(headers).secret };
        let authenticated = match secret {
            Some(secret) => {
                self.check_site(headers)?;
                self.authenticate(logins::credential(secret), "browser login")
            }
            None => {
                let token = credential(headers).map_err(|why| HttpError::new(StatusCode::UNAUTHORIZED, why))?;
                self.authenticate(token, "HTTP token")
            }
        };
        authenticated.map_err(|refusal| self.reject(refusal))
    }

    fn authenticate(&self, credential: Credential, method: &'static str) -> Result<Access, Refusal> {
        self.tree.admit(&credential)?;
        let from = self.from.to_string();
        let caller = Caller { from, ..self.tree.caller(&credential, method, DIALECT) };
        let current = self.login.borrow().clone();
        let login = match current.filter(|login| login.guard.session().identity.credential == credential) {
            Some(login) => login,
            None => self.log_in(&caller, credential)?,
        };
        let access = Access { tree: self.tree.clone(), caller, login };
        // The revocation watcher sees every registered session, so a concurrent change is caught there or here.
        access.recheck()?;
        access.session().record_request(0, 0);
        Ok(access)
    }

    fn log_in(&self, caller: &Caller, credential: Credential) -> Result<Arc<Login>, Refusal> {
        let expires = self.tree.time_left(&credential).and_then(|left| Instant::now().checked_add(left));
        let (user, auth_method, from) = (caller.user.clone(), caller.authenticated_by, caller.from.clone());
        let guard = self.sessions.register(ConnectionIdentity { user, credential, auth_method, from })?;
        guard.session().record_version(DIALECT, 0);
        let login = Arc::new(Login { guard, expires });
        self.login.send_replace(Some(login.clone()));
        Ok(login)
    }
}

/// The authenticated caller of a request. A handler that takes it runs only with a valid token or cookie, and for a
/// write only if no other site's page has sent it.
#[derive(Clone)]
pub(super) struct Access {
    pub(super) tree: Arc<dyn Tree>,
    pub(super) caller: Caller,
    login: Arc<Login>,
}

impl Access {
    pub(super) fn session(&self) -> &SessionInfo {
        self.login.guard.session()
    }

    /// Checks that the token is still valid. Call it after each wait.
    pub(super) fn recheck(&self) -> Result<(), Refusal> {
        self.tree.admit(&self.session().identity.credential)
    }

    /// Waits for `work`, unless the token ends first.
    pub(super) async fn until_ended<T>(&self, work: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
        tokio::select! {
            done = work => done,
            why = self.login.ended() => Err(Refusal::denied(why)),
        }
    }
}

impl<S: Sync> FromRequestParts<S> for Access {
    type Rejection = HttpError;

    async fn from_request_parts(request: &mut Parts, _state: &S) -> Result<Access, HttpError> {
        cross_site::check(&request.method, &request.headers)?;
        let peer = request.extensions.get::<Arc<Peer>>().ok_or_else(|| Refusal::fault("the request has no peer"))?;
        // The dashboard has a login form of its own.
        peer.access(&request.headers)
            .map_err(|error| if cross_site::is_from_script(&request.headers) { error.without_prompt() } else { error })
    }
}

/// The bearer token, or the password of basic authentication, whose user name is ignored.
fn credential(headers: &HeaderMap) -> Result<Credential, &'static str> {
    const MISSING: &str = "no permission: send a token as 'Authorization: Bearer TOKEN' or as the password of basic \
                           authentication; 'blixard token issue USER' creates one";
    let header = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    let text = match header.and_then(|value| value.split_once(' ')) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Some(token.to_owned()),
        Some((scheme, encoded)) if scheme.eq_ignore_ascii_case("basic") => basic_password(encoded.trim()),
        _ => None,
    };
    let (user_id, sha256) = token::parse(text.ok_or(MISSING)?.trim())
        .ok_or("no permission: the token is malformed; send all that 'blixard token issue USER' printed")?;
    Ok(Credential::Token { user_id, sha256 })
}

fn basic_password(encoded: &str) -> Option<String> {
    let decoded = STANDARD.decode(encoded).ok()?;
    String::from_utf8_lossy(&decoded).split_once(':').map(|(_user, password)| password.to_owned())
}
