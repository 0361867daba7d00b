//! Chooses the certificate for a name: the operator's, or one that the cluster keeps.

use blixard_config::IngressConfig;
use blixard_engine::{Engine, report, until};
use blixard_engine_services::secrets::KeyStore;
use blixard_engine_state::Command;
use blixard_engine_state::ingress::{Certificate, IngressReport, Issued, Issuer, covers};
use blixard_gateway::protocol::Credentials;
use blixard_ninep::tls::https::HttpsAcceptor;
use blixard_text::time::rfc3339;
use blixard_util::blocking;
use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use x509_parser::extensions::GeneralName;
use zeroize::Zeroizing;

/// The expiry of the operator's certificate is a problem in the last quarter of its life, but no sooner than this.
const WARNING_MS_MAX: u64 = 30 * 86_400_000;
const KEY_RETRY_DELAY: Duration = Duration::from_secs(10);

pub(crate) struct Certificates {
    pub(super) engine: Engine,
    pub(super) keys: Arc<KeyStore>,
    supplied: Option<Arc<Supplied>>,
}

impl Certificates {
    pub(crate) fn new(engine: &Engine, keys: &Arc<KeyStore>, config: &IngressConfig) -> Result<Certificates, String> {
        let mut supplied = None;
        if let (Some(certificate), Some(key)) = (&config.certificate, &config.key) {
            let files = [certificate.clone(), key.clone()];
            let usable = read(&files).and_then(Parsed::of).map_err(unusable)?;
            supplied = Some(Arc::new(Supplied { files, usable: Mutex::new(usable) }));
        }
        Ok(Certificates { engine: engine.clone(), keys: keys.clone(), supplied })
    }

    pub(super) async fn for_host(&self, host: &str) -> io::Result<Credentials> {
        let wildcard = format!("*.{}", host.split_once('.').unwrap_or_default().1);
        if let Some(supplied) = self.supplied.clone() {
            let (own, _problem) = blocking::run(move || supplied.reload()).await.map_err(io::Error::other)?;
            if covers(&own.names, host) {
                return Ok(own.credentials);
            }
        }
        // The gateway must not be able to pose as a dashboard.
        let is_site = self.engine.state().site(host).is_some();
        match self.issued(host).filter(|_| is_site) {
            Some(issued) => self.open(host, &issued).await,
            None => self.open(&wildcard, &self.issued(&wildcard).ok_or(io::ErrorKind::NotFound)?).await,
        }
    }

    pub(super) fn supplied_names(&self) -> Vec<String> {
        self.supplied.iter().flat_map(|supplied| supplied.usable.lock().names.clone()).collect()
    }

    fn issued(&self, name: &str) -> Option<Issued> {
        self.engine.state().ingress.certificates.get(name)?.issued.clone()
    }

    pub(super) async fn seal(&self, name: &str, issuer: Issuer, pem: String) -> io::Result<Issued> {
        let Parsed { credentials, from_ms, until_ms, .. } = Parsed::of(Credentials(pem))?;
        let key = self.keys.key_for_writing().await.map_err(io::Error::other)?;
        let sealed = key.seal(&context(name), credentials.0.as_bytes()).map_err(io::Error::other)?;
        Ok(Issued { issuer, key: key.id(), sealed, from_ms, until_ms, first_from_ms: None, renew_ms: None })
    }

    pub(super) async fn open(&self, name: &str, issued: &Issued) -> io::Result<Credentials> {
        let pem = self.unseal(&issued.key, &context(name), &issued.sealed).await?;
        Ok(Credentials(String::from_utf8_lossy(&pem).into_owned()))
    }

    pub(super) async fn unseal(&self, key_id: &str, context: &str, sealed: &[u8]) -> io::Result<Zeroizing<Vec<u8>>> {
        let ring = self.keys.ring_with(key_id).await.map_err(io::Error::other)?;
        let key = ring.get(key_id).ok_or_else(|| io::Error::other("its cluster key is lost"))?;
        key.open(context, sealed).map_err(io::Error::other)
    }

    /// Gives the dashboard each new certificate for its name. It never returns.
    pub(super) async fn supply_dashboard(&self, name: &str, https: &HttpsAcceptor) {
        loop {
            let current = self.issued(name);
            if let Some(issued) = &current {
                match self.open(name, issued).await.and_then(|credentials| credentials.load()) {
                    Ok(certificate) => https.set_named_certificate(certificate),
                    Err(error) => {
                        blixard_util::warn!(%error, "cannot load the dashboard's certificate; retrying");
                        tokio::time::sleep(KEY_RETRY_DELAY).await;
                        continue;
                    }
                }
            }
            until(&self.engine, || self.issued(name) != current).await;
        }
    }

    /// For this node's health. It blocks.
    pub(crate) fn problem(&self, now_ms: u64) -> Option<String> {
        match self.supplied.as_ref().map(|supplied| supplied.reload()) {
            Some((_, Some(problem))) => return Some(problem),
            Some((own, None)) if own.is_expiring(now_ms) => {
                return Some(format!("the certificate of [ingress] ends at {}; replace it", rfc3339(own.until_ms)));
            }
            _ => {}
        }
        let is_failing = self.engine.state().ingress.certificates.values().any(|record| record.failure.is_some());
        is_failing.then(|| "a certificate for a name cannot be issued or renewed; see /certificates".to_owned())
    }
}

/// Binds a sealed certificate to its name. It is a stored format.
fn context(name: &str) -> String {
    format!("certificate {name}")
}

/// The operator's files.
struct Supplied {
    files: [PathBuf; 2],
    usable: Mutex<Parsed>,
}

impl Supplied {
    /// The two files are not replaced at the same moment, so a problem leaves the last usable pair in use.
    fn reload(&self) -> (Parsed, Option<String>) {
        let mut usable = self.usable.lock();
        let reloaded = match read(&self.files) {
            Ok(credentials) if credentials == usable.credentials => Ok(()),
            changed => changed.and_then(Parsed::of).map(|new| *usable = new),
        };
        (usable.clone(), reloaded.err().map(unusable))
    }
}

fn read([certificate, key]: &[PathBuf; 2]) -> io::Result<Credentials> {
    let text = |path: &Path| {
        std::fs::read_to_string(path).map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
    };
    Ok(Credentials(if certificate == key { text(key)? } else { text(certificate)? + "\n" + &text(key)? }))
}

fn unusable(error: io::Error) -> String {
    format!("cannot use the certificate and the key of [ingress]: {error}")
}

#[derive(Clone)]
struct Parsed {
    credentials: Credentials,
    names: Vec<String>,
    from_ms: u64,
    until_ms: u64,
}

impl Parsed {
    fn of(credentials: Credentials) -> io::Result<Parsed> {
        let loaded = credentials.load()?;
        let der = loaded.end_entity_cert().map_err(io::Error::other)?;
        let (_rest, leaf) = x509_parser::parse_x509_certificate(der).map_err(io::Error::other)?;
        let alternatives = leaf.subject_alternative_name().map_err(io::Error::other)?;
        let names = alternatives.iter().flat_map(|all| &all.value.general_names).filter_map(|name| match name {
            GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
            _ => None,
        });
        let [from_ms, until_ms] = [leaf.validity().not_before, leaf.validity().not_after]
            .map(|time| u64::try_from(time.timestamp()).unwrap_or(0).saturating_mul(1_000));
        Ok(Parsed { credentials, names: names.collect(), from_ms, until_ms })
    }

    fn is_expiring(&self, now_ms: u64) -> bool {
        self.until_ms.saturating_sub(now_ms) <= WARNING_MS_MAX.min(self.until_ms.saturating_sub(self.from_ms) / 4)
    }
}

pub(super) async fn store(engine: &Engine, name: &str, record: Option<Certificate>) -> io::Result<()> {
    let command = Command::Ingress(IngressReport::Certificate { name: name.to_owned(), record: record.map(Arc::new) });
    report(engine, &[command]).await.map_err(io::Error::other)
}
