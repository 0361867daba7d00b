//! `blixard login`: gets a short-lived identity through single sign-on.
//!
//! The browser carries a signing request to the dashboard, and brings the certificate back to a port on loopback
//! (RFC 8252). So the key never leaves this machine, and a link that is sent to someone else gains its sender nothing.

use super::context::{self, Context};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use blixard_ninep::identity::Identity;
use blixard_text::time::rfc3339;
use blixard_text::{hex, name};
use blixard_util::atomic_file;
use clap::Args;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rcgen::{CertificateParams, KeyPair};
use sha2::{Digest, Sha256};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use url::Url;

const LOGIN_TIMEOUT: Duration = Duration::from_secs(600);
const REPLY_BYTES_MAX: u64 = 64 << 10;
/// A browser opens spare connections, on which it may send nothing.
const CONNECTIONS_MAX: usize = 32;
const LAST_PAGE: &str = "HTTP/1.0 200 OK\r\nContent-Type: text/plain\r\n\r\nYou can return to your terminal.\n";

/// The arguments of `blixard login`.
#[derive(Debug, Args)]
pub(super) struct LoginArgs {
    /// The dashboard, as in a browser: admin.example.org, alpha:5680 or a URL
    #[arg(value_parser = parse_address)]
    host: Dashboard,
    /// The name of the context to save and select; default: the host's
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// Read a code from standard input, because the browser is on another machine
    #[arg(long)]
    paste: bool,
}

#[derive(Debug, Clone)]
struct Dashboard {
    /// The scheme, the host and the port.
    origin: String,
    host: String,
}

fn parse_address(text: &str) -> Result<Dashboard, &'static str> {
    const EXPECTED: &str = "give the address of the dashboard, such as admin.example.org or alpha:5680";
    let text = text.trim();
    let default_scheme = if text.contains("://") { "" } else { "https://" };
    let url = Url::parse(&format!("{default_scheme}{text}")).map_err(|_| EXPECTED)?;
    let host = url.host_str().ok_or(EXPECTED)?;
    // A dial string such as tls!alpha!5640 is a valid host of a URL.
    if host.contains('!') || !matches!(url.scheme(), "http" | "https") {
        return Err(EXPECTED);
    }
    Ok(Dashboard { origin: url.origin().ascii_serialization(), host: host.to_owned() })
}

/// Returns the text to print.
pub(super) async fn run(args: &LoginArgs) -> io::Result<String> {
    let name = args.context.as_deref().unwrap_or(&args.host.host);
    let path = Identity::config_dir().join(format!("login-{name}.pem"));
    let usable = name::check(name).map_err(|refusal| refusal.message).and_then(|()| context::check_free(name, &path));
    usable.map_err(|reason| io::Error::other(format!("{reason}; give another name with --context")))?;

    let (key, request) = signing_request().map_err(io::Error::other)?;
    let code = timeout(LOGIN_TIMEOUT, await_code(args, &request)).await;
    let code = code.map_err(|_| io::Error::other("the login was not completed within ten minutes"))??;
    let invalid = || io::Error::other("invalid code: paste all of what the browser shows for this login");
    let reply = URL_SAFE_NO_PAD.decode(code.trim().strip_prefix(&tag(&request)).ok_or_else(invalid)?);
    let reply = String::from_utf8(reply.map_err(|_| invalid())?).map_err(|_| invalid())?;
    let (nodes, certificates) = reply.split_once('\n').ok_or_else(invalid)?;
    let nodes = nodes.parse().map_err(io::Error::other)?;

    let certificate = save_identity(&path, &(key + certificates))?.cert_info();
    let selected = context::replace_and_use(name, Context { nodes, identity: Some(path) }).map_err(io::Error::other)?;
    Ok(format!("logged in as {} until {}\n{selected}", certificate.name, rfc3339(certificate.expires_ms)))
}

/// A new key and its request, both in PEM. The cluster takes only the public key from it.
fn signing_request() -> Result<(String, String), rcgen::Error> {
    let key = KeyPair::generate()?;
    let request = CertificateParams::default().serialize_request(&key)?;
    Ok((key.serialize_pem(), request.pem()?))
}

/// Starts the code. Other pages cannot guess it, and so cannot pass off another cluster.
fn tag(request: &str) -> String {
    hex(Sha256::digest(request).split_at(12).0)
}

async fn await_code(args: &LoginArgs, request: &str) -> io::Result<String> {
    let origin = &args.host.origin;
    let tag = tag(request);
    let link = format!("{origin}/#identity={}&tag={tag}", URL_SAFE_NO_PAD.encode(request));
    if args.paste {
        eprintln!("Open this link in a browser, and then paste the code here:\n{link}");
        let mut code = String::new();
        BufReader::new(tokio::io::stdin().take(REPLY_BYTES_MAX)).read_line(&mut code).await?;
        return Ok(code);
    }
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let port = listener.local_addr()?.port();
    eprintln!("Open this link in a browser on this machine, or else use --paste:\n{link}&port={port}");
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                connections.push(receive_code(accepted?.0, &tag));
            }
            Some(received) = connections.next() => if let Some(code) = received { return Ok(code) },
        }
    }
}

/// The code is the path of the request.
async fn receive_code(mut stream: TcpStream, tag: &str) -> Option<String> {
    let mut lines = BufReader::new((&mut stream).take(REPLY_BYTES_MAX)).lines();
    let first = lines.next_line().await.ok()??;
    let code = first.strip_prefix("GET /")?.split(' ').next().filter(|code| code.starts_with(tag))?;
    // Closing with unread headers would reset the connection.
    while !lines.next_line().await.ok()??.is_empty() {}
    let _shown = stream.write_all(LAST_PAGE.as_bytes()).await;
    Some(code.to_owned())
}

/// Keeps the earlier identity unless the new one is usable.
fn save_identity(path: &Path, pem: &str) -> io::Result<Identity> {
    DirBuilder::new().recursive(true).mode(0o700).create(Identity::config_dir())?;
    let unchecked = path.with_extension("unchecked");
    atomic_file::replace(&unchecked, 0o600, pem.as_bytes())?;
    match Identity::read(&unchecked) {
        Ok(identity) => fs::rename(&unchecked, path).map(|()| identity),
        Err(error) => fs::remove_file(&unchecked).and(Err(io::Error::other(error))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_read_as_a_browser_reads_it() {
        for (text, origin, host) in [
            ("Admin.example.org", "https://admin.example.org", "admin.example.org"),
            ("alpha:5680/#vms", "https://alpha:5680", "alpha"),
            ("HTTP://ann@127.0.0.1:80?a=b", "http://127.0.0.1", "127.0.0.1"),
            ("bücher.example", "https://xn--bcher-kva.example", "xn--bcher-kva.example"),
            ("[::1]", "https://[::1]", "[::1]"),
            ("[::1]:5680", "https://[::1]:5680", "[::1]"),
        ] {
            let dashboard = parse_address(text).unwrap();
            assert_eq!([dashboard.origin, dashboard.host], [origin, host]);
        }
        for text in ["", "tls!alpha!5640", "ftp://alpha", "alpha:x", "alpha:65536", "a b", "https://"] {
            assert!(parse_address(text).is_err(), "{text}");
        }
    }
}
