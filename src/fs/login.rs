//! `/login`: write `issue`, and read a one-time URL of the dashboard from the same open.

use super::core::handles::OpenContext;
use super::core::reply_buffer::ReplyBuffer;
use super::core::table::RequestContext;
use super::core::verbs::Attributes;
use blixard_engine_state::{AccessTarget, Node, Permission, State};
use blixard_fs_tree::logins::{self, Grant};
use blixard_fs_tree::{Caller, Completion, Handle, OpenMode};
use blixard_text::attrs::{self, shown};
use blixard_text::{Code, Refusal};
use bytes::Bytes;
use std::net::Ipv6Addr;
use std::sync::Arc;

pub(super) const USAGE: &str = "\
# Write one line, and read a one-time URL of the dashboard from the same open file:
# issue [user=NAME]   logs a browser in as you; an admin may name another user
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
    fn issue(&self, data: &[u8]) -> Result<String, Refusal> {
        let OpenContext { server, caller, .. } = &self.open;
        let (state, user) = (server.state(), parse(data)?.unwrap_or_else(|| caller.user.clone()));
        let grant = grant(&state, caller, &user)?;
        if !self.readable {
            return Err(Refusal::invalid(
                "invalid issue: the file is not open for reading, so the URL would be lost; use 'blixard dashboard', \
                 or open it with <>",
            ));
        }
        let logins = server.sessions().logins();
        let endpoint = logins.endpoint().ok_or_else(|| Refusal::new(Code::Unsupported, HTTP_IS_OFF))?;
        let advertised = state.nodes.get(server.node()).map(advertised_host);
        let host = endpoint.host.as_deref().or(advertised).unwrap_or("localhost");
        let host = if host.parse::<Ipv6Addr>().is_ok() { format!("[{host}]") } else { host.to_owned() };
        let code = logins.issue_code(grant, endpoint.code_lifetime)?;
        blixard_util::info!(user, by = caller.user, "a login code was issued");
        // A browser sends the fragment to no server, so the code stays out of access logs.
        Ok(format!("{}://{host}:{}/#login={code}\n", endpoint.scheme, endpoint.port))
    }
}

/// The user that a write names.
fn parse(data: &[u8]) -> Result<Option<String>, Refusal> {
    let lines = attrs::parse_lines(data)?;
    let words = match lines.as_slice() {
        [line] => line.attrs.split_first().filter(|(verb, _)| verb.key == "issue" && verb.value.is_none()),
        _ => None,
    };
    let (_verb, attrs) = words.ok_or_else(|| Refusal::invalid("invalid text: write one line, 'issue [user=NAME]'"))?;
    Ok(Attributes::new(attrs, &["user"], "issue")?.text("user").map(str::to_owned))
}

fn grant(state: &State, caller: &Caller, name: &str) -> Result<Grant, Refusal> {
    logins::check_may_issue(&caller.credential)?;
    let no_account = || Refusal::denied(format!("no permission: user '{}' has no account (see /me)", caller.user));
    let issuer = state.users.named(&caller.user).ok_or_else(no_account)?;
    if name != caller.user && !state.may(&caller.user, AccessTarget::Cluster, Permission::Administer) {
        return Err(Refusal::denied("no permission: only an admin may issue a login for another user (see /me)"));
    }
    let unknown = || Refusal::not_found(format!("user '{}' was not found; see 'blixard users list'", shown(name)));
    let user = state.users.named(name).ok_or_else(unknown)?;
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
        let issued = self.open.record_error(self.issue(&data));
        self.reply.set(issued.clone().unwrap_or_default());
        Completion::Now(issued.map(|_url| data.len()))
    }

    fn is_confidential(&self) -> bool {
        true
    }
}
