//! Server-only TLS for the HTTP frontend, whose clients authenticate with tokens. The certificate is the node's own, or
//! one from the operator's files. Either can be renewed without a restart.

use super::{CurrentCertificate, ServerStream, provider};
use crate::identity::Identity;
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use x509_parser::extensions::GeneralName;

/// A TLS acceptor that asks for no client certificate.
#[derive(Clone)]
pub struct HttpsAcceptor {
    acceptor: TlsAcceptor,
    source: CertificateSource,
}

#[derive(Clone)]
enum CertificateSource {
    Node(Identity),
    Named(Arc<NamedCertificate>),
    Files(Arc<ReloadingCertificate>),
}

impl HttpsAcceptor {
    /// Presents the node's current certificate.
    pub fn for_node(identity: &Identity) -> Result<HttpsAcceptor, String> {
        let resolver =
            CurrentCertificate { identity: identity.clone(), provider: provider(), sends_authorities: false };
        resolver.certified_key().map_err(|error| identity.unusable(&error).to_string())?;
        HttpsAcceptor::with_resolver(Arc::new(resolver), CertificateSource::Node(identity.clone()))
    }

    /// Like [`HttpsAcceptor::for_node`], except to clients that ask for `name`, once that has a certificate.
    pub fn for_name(identity: &Identity, name: &str) -> Result<HttpsAcceptor, String> {
        let node = CurrentCertificate { identity: identity.clone(), provider: provider(), sends_authorities: false };
        let resolver = Arc::new(NamedCertificate { name: name.to_owned(), current: Mutex::default(), node });
        HttpsAcceptor::with_resolver(resolver.clone(), CertificateSource::Named(resolver))
    }

    pub fn set_named_certificate(&self, certificate: CertifiedKey) {
        if let CertificateSource::Named(named) = &self.source {
            *named.current.lock() = Some(Arc::new(certificate));
        }
    }

    /// Presents the chain and the key in these PEM files, which are read again when they change.
    pub fn from_files(certificate: &Path, key: &Path) -> Result<HttpsAcceptor, String> {
        let files = CertificateFiles { certificate: certificate.to_owned(), key: key.to_owned() };
        let loaded = Mutex::new((files.versions(), files.load()?));
        let resolver = Arc::new(ReloadingCertificate { files, loaded });
        HttpsAcceptor::with_resolver(resolver.clone(), CertificateSource::Files(resolver))
    }

    fn with_resolver(
        resolver: Arc<dyn ResolvesServerCert>,
        source: CertificateSource,
    ) -> Result<HttpsAcceptor, String> {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(|error| error.to_string())?
            .with_no_client_auth()
            .with_cert_resolver(resolver);
        config.alpn_protocols = vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        Ok(HttpsAcceptor { acceptor: TlsAcceptor::from(Arc::new(config)), source })
    }

    /// Whether the current certificate covers this host name.
    pub fn is_valid_for(&self, host: &str) -> bool {
        if matches!(&self.source, CertificateSource::Named(named) if named.name == host) {
            return true;
        }
        let (Some(certificate), Ok(name)) = (self.certificate(), ServerName::try_from(host)) else { return false };
        ParsedCertificate::try_from(&certificate).is_ok_and(|parsed| verify_server_name(&parsed, &name).is_ok())
    }

    /// The name that was given, or else the first in the operator's certificate that is not a wildcard.
    pub fn configured_name(&self) -> Option<String> {
        if let CertificateSource::Named(named) = &self.source {
            return Some(named.name.clone());
        }
        let certificate = self.certificate().filter(|_| matches!(self.source, CertificateSource::Files(_)))?;
        let (_rest, parsed) = x509_parser::parse_x509_certificate(&certificate).ok()?;
        parsed.subject_alternative_name().ok()??.value.general_names.iter().find_map(|name| match name {
            GeneralName::DNSName(name) if !name.starts_with('*') => Some((*name).to_owned()),
            _ => None,
        })
    }

    fn certificate(&self) -> Option<CertificateDer<'static>> {
        match &self.source {
            CertificateSource::Node(identity) => Some(identity.credentials().certificate.clone()),
            CertificateSource::Named(named) => Some(named.node.identity.credentials().certificate.clone()),
            CertificateSource::Files(files) => files.loaded.lock().1.cert.first().cloned(),
        }
    }

    /// Performs the handshake. The caller must apply a timeout.
    pub async fn accept(&self, stream: TcpStream) -> Result<ServerStream, String> {
        self.acceptor.accept(stream).await.map_err(|error| format!("the TLS handshake failed: {error}"))
    }
}

#[derive(Debug)]
struct NamedCertificate {
    name: String,
    current: Mutex<Option<Arc<CertifiedKey>>>,
    node: CurrentCertificate,
}

impl ResolvesServerCert for NamedCertificate {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let named = self.current.lock().clone().filter(|_| hello.server_name() == Some(&self.name));
        named.or_else(|| self.node.resolve(hello))
    }
}

/// A file's inode and change time; `None` if it is missing.
type FileVersion = Option<(u64, i64, i64)>;

#[derive(Debug)]
struct CertificateFiles {
    certificate: PathBuf,
    key: PathBuf,
}

impl CertificateFiles {
    fn versions(&self) -> [FileVersion; 2] {
        [&self.certificate, &self.key]
            .map(|path| path.metadata().ok().map(|file| (file.ino(), file.ctime(), file.ctime_nsec())))
    }

    fn load(&self) -> Result<Arc<CertifiedKey>, String> {
        let (certificate_path, key_path) = (self.certificate.display(), self.key.display());
        let chain: Vec<CertificateDer<'static>> = CertificateDer::pem_file_iter(&self.certificate)
            .and_then(Iterator::collect)
            .map_err(|error| format!("cannot read the PEM certificate {certificate_path}: {error}"))?;
        if chain.is_empty() {
            return Err(format!("{certificate_path} has no certificate in PEM"));
        }
        let key = PrivateKeyDer::from_pem_file(&self.key)
            .map_err(|error| format!("cannot read the PEM private key {key_path}: {error}"))?;
        CertifiedKey::from_der(chain, key, &provider())
            .map(Arc::new)
            .map_err(|error| format!("cannot use the certificate {certificate_path} with the key {key_path}: {error}"))
    }
}

#[derive(Debug)]
struct ReloadingCertificate {
    files: CertificateFiles,
    /// The versions that were read last, and the last usable pair.
    loaded: Mutex<([FileVersion; 2], Arc<CertifiedKey>)>,
}

impl ResolvesServerCert for ReloadingCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mut loaded = self.loaded.lock();
        let versions = self.files.versions();
        if versions != loaded.0 {
            loaded.0 = versions;
            match self.files.load() {
                Ok(renewed) => loaded.1 = renewed,
                // The two files are not replaced at the same moment.
                Err(error) => blixard_util::warn!(error, "HTTPS keeps using the previous certificate"),
            }
        }
        Some(loaded.1.clone())
    }
}
