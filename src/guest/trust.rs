//! Makes a guest's programs trust the gateway's authorities. It takes only an exec session, so older agents can do it.

use crate::client::GuestClient;
use crate::script::{self, ScriptError};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// In a guest: those authorities and the usual ones.
pub const BUNDLE: &str = "/etc/blixard/ca-bundle.crt";
/// Those of Debian and Alpine, of Red Hat, and of SUSE.
pub const SYSTEM_BUNDLES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/ca-bundle.pem"];
/// Python, Node and many others bring authorities of their own.
const VARIABLES: [&str; 9] = [
    "SSL_CERT_FILE",
    "REQUESTS_CA_BUNDLE",
    "CURL_CA_BUNDLE",
    "GIT_SSL_CAINFO",
    "NODE_EXTRA_CA_CERTS",
    "AWS_CA_BUNDLE",
    "CARGO_HTTP_CAINFO",
    "DENO_CERT",
    "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH",
];
const TIMEOUT: Duration = Duration::from_secs(60);

/// The file with the authorities that this host trusts.
pub fn host_roots() -> PathBuf {
    let system = SYSTEM_BUNDLES.into_iter().find(|path| Path::new(path).exists());
    std::env::var_os("SSL_CERT_FILE").unwrap_or(system.unwrap_or("/dev/null").into()).into()
}

pub fn is_variable(name: &str) -> bool {
    VARIABLES.contains(&name)
}

pub fn variables(bundle: &str) -> impl Iterator<Item = (String, String)> {
    VARIABLES.into_iter().map(|name| (name.to_owned(), bundle.to_owned()))
}

/// True if [`install`] was last called with this stamp.
pub async fn is_installed(guest: &GuestClient, stamp: &str) -> bool {
    let check = r#"read -r stamp < "$0.stamp" && [ "$stamp" = "$1" ] && [ -s "$0" ]"#;
    script::run(guest, &["/bin/sh", "-c", check, BUNDLE, stamp], "", TIMEOUT).await.is_ok()
}

/// Both texts are PEM. `roots` is for a guest that has none.
pub async fn install(guest: &GuestClient, authorities: &str, roots: &str, stamp: &str) -> Result<(), ScriptError> {
    let argv = [&["/bin/sh", "-c", include_str!("trust.sh"), BUNDLE, stamp][..], &SYSTEM_BUNDLES].concat();
    script::run(guest, &argv, format!("{roots}\n# blixard begin\n{authorities}# blixard end\n"), TIMEOUT)
        .await
        .map(drop)
}
