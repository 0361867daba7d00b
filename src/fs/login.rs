//! `/login`: write `issue`, and read a one-time URL of the dashboard from the same open.

use super::core::handles::OpenContext;
use super::core::reply_buffer::ReplyBuffer;
use super::core::table::RequestContext;
use super::core::verbs::Attributes;
use crate::Server;
use crate::access::visitors::issue_pass;
use blixard_engine_state::ingress::{IngressReport, origin, parse_host};
use blixard_engine_state::{AccessTarget, Command, Node, Permission, Principal, State};
use blixard_fs_tree::Credential;
use blixard_fs_tree::logins::{self, Grant};
use blixard_fs_tree::{Caller, Completion, Handle, Lines, OpenMode};
use blixard_gateway::ingress::protocol::LOGIN_PATH;
use blixard_text::attrs::{self, shown};
use blixard_text::host::HTTPS_PORT;
use blixard_text::{Code, Refusal};
use bytes::Bytes;
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::time::Duration;

pub(super) const USAGE: &str = "\
# Write one line, and read a one-time URL of the dashboard from the same open file:
# issue [user=NAME]   logs a browser in as you; an admin may name another user
# visit host=NAME port=PORT browser=ID   the dashboard uses this to send a browser back to a private name
# leave               ends the visits of all your browsers
";

const HTTP_IS_OFF: &str = "not supported: this node serves no HTTP, which the dashboard needs; restart it with \
                           'blixard serve --http 127.0.0.1:5680', or with listen = \"127.0.0.1:5680\" under [http] in \
                           blixard.toml";

struct LoginHandle {
    open: OpenContext,
    readable: bool,
    reply: ReplyBuffer,
}

pub(super) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(Arc::new(LoginHandle { open: OpenContext::of(request), readable: mode.read, reply: ReplyBuffer::default() }))
}

impl LoginHandle {
    /// Returns the line with the URL.
    fn issue(&self, user: Option<String>) -> Result<String, Refusal> {
        let OpenContext { server, caller, .. } = &self.open;
        let (state, user) = (server.state(), user.unwrap_or_else(|| caller.user.clone()));
        let grant = grant(server, &state, caller, &user)?;
        if !self.readable {
            return Err(Refusal::invalid(
                "invalid issue: the file is not open for reading, so the URL would be lost; use 'blixard dashboard', \
                 or open it with <>",
            ));
        }
        let logins = server.sessions().logins();
        let endpoint = logins.endpoint().ok_or_else(|| Refusal::new(Code::Unsupported, HTTP_IS_OFF))?;
        let code = logins.issue_code(grant, endpoint.code_lifetime)?;
        blixard_util::info!(user, by = caller.user, "a login code was issued");
        // A browser sends the fragment to no server, so the code stays out of access logs.
        Ok(format!("{}/#login={code}\n", server.url_of(endpoint)))
    }
}

impl Server {
    fn url_of(&self, endpoint: &logins::Endpoint) -> String {
        let state = self.state();
        let advertised = state.nodes.get(self.node()).map(advertised_host);
        let host = endpoint.host.as_deref().or(advertised).unwrap_or("localhost");
        let host = if host.parse::<Ipv6Addr>().is_ok() { format!("[{host}]") } else { host.to_owned() };
        format!("{}://{host}:{}", endpoint.scheme, endpoint.port)
    }

    /// Where the visitor of a private name logs in. All nodes prefer the same one, because a login is local to a node.
    pub fn dashboard_url(&self) -> Option<String> {
        let state = self.state();
        let named = state.listeners().filter(|(node, _)| node.is_live()).find_map(|(_, own)| own.dashboard.clone());
        match named {
            Some((name, port)) => Some(format!("https://{name}:{port}")),
            None => Some(self.url_of(self.sessions().logins().endpoint()?)),
        }
    }
}

enum Request {
    Issue { user: Option<String> },
    Visit(Visit),
    Leave,
}

struct Visit {
    host: String,
    port: u16,
    browser: String,
}

fn parse(data: &[u8]) -> Result<Request, Refusal> {
    let lines = attrs::parse_lines(data)?;
    let words = match lines.as_slice() {
        [line] => line.attrs.split_first().filter(|(verb, _)| verb.value.is_none()),
        _ => None,
    };
    match words {
        Some((verb, attrs)) if verb.key == "issue" => {
            Ok(Request::Issue { user: Attributes::new(attrs, &["user"], "issue")?.text("user").map(str::to_owned) })
        }
        Some((verb, attrs)) if verb.key == "visit" => {
            let given = Attributes::new(attrs, &["host", "port", "browser"], "visit")?;
            match (given.parsed("host", parse_host)?, given.text("port").map(str::parse), given.text("browser")) {
                (Some(host), Some(Ok(port)), Some(browser)) => {
                    Ok(Request::Visit(Visit { host, port, browser: browser.to_owned() }))
                }
                _ => Err(Refusal::invalid("invalid visit: give host=NAME, port=PORT and browser=ID")),
            }
        }
        Some((verb, [])) if verb.key == "leave" => Ok(Request::Leave),
        _ => Err(Refusal::invalid("invalid text: write one line, 'issue [user=NAME]'")),
    }
}

/// Returns the line with the URL.
async fn visit(open: &OpenContext, Visit { host, port, browser }: Visit) -> Result<String, Refusal> {
    let OpenContext { server, caller, .. } = open;
    // On another port, the pass could reach a VM that has published it.
    if port != HTTPS_PORT && !server.state().listeners().any(|(_, listener)| listener.port == Some(port)) {
        return Err(Refusal::invalid(format!(
            "invalid port {port}: a login needs the port of [ingress] listen, or 443"
        )));
    }
    let (grant, left) = match &caller.credential {
        Credential::Browser { sha256 } => server.sessions().logins().find(sha256)?,
        _ => (grant(server, &server.state(), caller, &caller.user)?, Duration::MAX),
    };
    let pass = issue_pass(server, grant, left, &host, &browser).await?;
    Ok(format!("{}{LOGIN_PATH}?pass={pass}\n", origin(&host, port)))
}

async fn leave(OpenContext { server, caller, .. }: &OpenContext) -> Result<String, Refusal> {
    let state = server.state();
    if let Some(user) = state.users.named(&caller.user).filter(|_| state.ingress_port().is_some()) {
        server.engine().submit(Principal::Agent, vec![Command::Ingress(IngressReport::Logout(user.id))]).await?;
    }
    Ok(String::new())
}

fn grant(server: &Server, state: &State, caller: &Caller, name: &str) -> Result<Grant, Refusal> {
    // A login ends with its issuer's credential, so an admin's browser gains no time by letting another user in.
    if name == caller.user || server.sessions().logins().is_issued_by_browser(&caller.credential) {
        logins::check_may_issue(&caller.credential)?;
    }
    let no_account = || Refusal::denied(format!("no permission: user '{}' has no account (see /me)", caller.user));
    let issuer = state.users.named(&caller.user).ok_or_else(no_account)?;
    if name != caller.user && !state.may(&caller.user, AccessTarget::Cluster, Permission::Administer) {
        return Err(Refusal::denied("no permission: only an admin may issue a login for another user (see /me)"));
    }
    let unknown = || Refusal::not_found(format!("user '{}' was not found; see 'blixard users list'", shown(name)));
    let user = state.users.named(name).ok_or_else(unknown)?;
    user.check_enabled()?;
    Ok(Grant { user_id: user.id.0, issuer_id: issuer.id.0, credential: caller.credential.clone() })
}

fn advertised_host(node: &Node) -> &str {
    node.address.rsplit_once('!').map_or(node.name.as_str(), |(host, _port)| host)
}

impl Handle for LoginHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        self.reply.read(count, || Bytes::from_static(USAGE.as_bytes()))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        if data.is_empty() {
            return Completion::Now(Ok(0));
        }
        let open = self.open.clone();
        let issued = self.open.record_error(match parse(&data) {
            Ok(Request::Issue { user }) => self.issue(user),
            Ok(Request::Visit(wanted)) => {
                return self.reply.compute(data.len(), async move { open.record_error(visit(&open, wanted).await) });
            }
            Ok(Request::Leave) => {
                return self.reply.compute(data.len(), async move { open.record_error(leave(&open).await) });
            }
            Err(refusal) => Err(refusal),
        });
        self.reply.set(issued.clone().unwrap_or_default());
        Completion::Now(issued.map(|_url| data.len()))
    }

    fn is_confidential(&self) -> bool {
        true
    }

    fn rehearse(&self, line: Lines) -> Completion<()> {
        self.reply.rehearse(std::future::ready(parse(&line.text)))
    }
}
