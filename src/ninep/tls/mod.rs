//! Mutual TLS for 9P and peer connections. The local side is an [`Identity`], and the peer's certificate is parsed into
//! a [`CertInfo`].
//!
//! Both sides accept only TLS 1.3 and certificates from the cluster's own CA. A certificate is either a user's (its
//! common name is the user) or a node's (its alternative names are the hosts), and neither is accepted as the other.
//! Session resumption is disabled, so every connection presents its certificate.

pub mod cert_info;
pub mod expiry;
pub mod handshake_limit;
pub mod https;
pub mod revoked_nodes;

use super::identity::{Identity, IdentityError};
use blixard_text::time::rfc3339;
use cert_info::{CertInfo, CertPurpose};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    ServerConfig, SignatureScheme,
};
use sha2::{Digest, Sha256};
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

/// The TLS handshake timeout: enough for three round trips on a very slow link.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Decides whether to admit a client with an otherwise valid certificate. The error is the reason for rejecting it.
pub type AdmissionCheck = Arc<dyn Fn(&CertInfo) -> Result<(), String> + Send + Sync>;

fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

fn roots(identity: &Identity) -> Result<Arc<RootCertStore>, IdentityError> {
    let mut roots = RootCertStore::empty();
    for authority in &identity.credentials().authorities {
        roots.add(authority.clone()).map_err(|error| identity.unusable(&error))?;
    }
    Ok(Arc::new(roots))
}

/// Presents the identity's current certificate, so that a renewal needs no new acceptor.
#[derive(Debug)]
struct CurrentCertificate {
    identity: Identity,
    provider: Arc<CryptoProvider>,
    sends_authorities: bool,
}

impl CurrentCertificate {
    fn certified_key(&self) -> Result<CertifiedKey, Error> {
        let credentials = self.identity.credentials();
        let mut chain = vec![credentials.certificate.clone()];
        if self.sends_authorities {
            chain.extend(credentials.authorities.iter().cloned());
        }
        CertifiedKey::from_der(chain, credentials.key.clone_key(), &self.provider)
    }
}

impl ResolvesServerCert for CurrentCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.certified_key().ok().map(Arc::new)
    }
}

/// The configuration that both acceptors share.
fn server_config(
    identity: &Identity,
    verifier: ClusterClientVerifier,
    sends_authorities: bool,
) -> Result<ServerConfig, IdentityError> {
    identity.check_purpose(CertPurpose::Node)?;
    let resolver = CurrentCertificate { identity: identity.clone(), provider: provider(), sends_authorities };
    resolver.certified_key().map_err(|error| identity.unusable(&error))?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(|error| identity.unusable(&error))?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(Arc::new(resolver));
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// A TLS acceptor for user connections.
#[derive(Clone)]
pub struct Acceptor(TlsAcceptor);

impl Acceptor {
    /// Fails unless `identity` is a usable node identity.
    pub fn new(identity: &Identity, admit: AdmissionCheck) -> Result<Acceptor, IdentityError> {
        let ca_verifier = WebPkiClientVerifier::builder_with_provider(roots(identity)?, provider());
        let ca_verifier = ca_verifier.build().map_err(|error| identity.unusable(&error))?;
        let verifier = ClusterClientVerifier { ca_verifier, admit, purposes: &[CertPurpose::User] };
        let config = server_config(identity, verifier, false)?;
        Ok(Acceptor(TlsAcceptor::from(Arc::new(config))))
    }

    /// Performs the handshake and returns the client's certificate, or the reason for rejecting it. The caller must
    /// apply a timeout.
    pub async fn accept<S>(&self, stream: S) -> Result<(server::TlsStream<S>, CertInfo), String>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let stream = self.0.accept(stream).await.map_err(|error| describe_handshake_error(&error, "client"))?;
        let end_entity = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let cert_info = CertInfo::from_der(end_entity.ok_or("the client presented no certificate")?)?;
        Ok((stream, cert_info))
    }
}

pub type ClientStream = client::TlsStream<TcpStream>;
pub type ServerStream = server::TlsStream<TcpStream>;

/// A TLS acceptor for both nodes and users. Each connection selects its protocol with ALPN.
#[derive(Clone)]
pub struct PeerAcceptor(TlsAcceptor);

impl PeerAcceptor {
    /// Fails unless `identity` is a usable node identity. Clients without a certificate also complete the handshake,
    /// because the join protocol needs none.
    pub fn new(identity: &Identity, admit: AdmissionCheck, protocols: &[&[u8]]) -> Result<PeerAcceptor, IdentityError> {
        let ca_verifier = WebPkiClientVerifier::builder_with_provider(roots(identity)?, provider());
        let ca_verifier = ca_verifier.allow_unauthenticated().build().map_err(|error| identity.unusable(&error))?;
        let verifier = ClusterClientVerifier { ca_verifier, admit, purposes: &[CertPurpose::User, CertPurpose::Node] };
        // Include the CA certificate, for joining nodes that know only its hash.
        let mut config = server_config(identity, verifier, true)?;
        config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        Ok(PeerAcceptor(TlsAcceptor::from(Arc::new(config))))
    }

    /// Performs the handshake and returns the client's certificate and the ALPN protocol, if any, or the reason for
    /// rejecting the client. The caller must apply a timeout.
    pub async fn accept(&self, stream: TcpStream) -> Result<(ServerStream, Option<CertInfo>, Option<Vec<u8>>), String> {
        let stream = self.0.accept(stream).await.map_err(|error| describe_handshake_error(&error, "client"))?;
        let connection = stream.get_ref().1;
        let cert_info = connection
            .peer_certificates()
            .and_then(<[_]>::first)
            .map(|end_entity| CertInfo::from_der(end_entity))
            .transpose()?;
        let protocol = connection.alpn_protocol().map(<[u8]>::to_vec);
        Ok((stream, cert_info, protocol))
    }
}

/// Like [`connect`], with one of the ALPN protocols of a [`PeerAcceptor`].
pub async fn connect_with_protocol<S>(
    identity: &Identity,
    host: &str,
    stream: S,
    protocol: &[u8],
) -> Result<client::TlsStream<S>, String>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut config = client_config(identity).map_err(|error| error.to_string())?;
    config.alpn_protocols = vec![protocol.to_vec()];
    reject_removed_node(identity, client_handshake(config, host, stream).await?)
}

/// Connects without a client certificate to a server whose CA certificate has this SHA-256.
pub async fn connect_pinned<S>(
    authority_sha256: [u8; 32],
    host: &str,
    stream: S,
    protocol: &[u8],
) -> Result<client::TlsStream<S>, String>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(PinnedCaVerifier { authority_sha256 }))
        .with_no_client_auth();
    config.alpn_protocols = vec![protocol.to_vec()];
    client_handshake(config, host, stream).await
}

async fn client_handshake<S>(config: ClientConfig, host: &str, stream: S) -> Result<client::TlsStream<S>, String>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let name = ServerName::try_from(host.to_owned()).map_err(|_| format!("'{host}' is not a host name or address"))?;
    TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await
        .map_err(|error| describe_handshake_error(&error, "server"))
}

/// Trusts the CA whose certificate has this hash. The server must include that certificate in its chain.
#[derive(Debug)]
struct PinnedCaVerifier {
    authority_sha256: [u8; 32],
}

impl ServerCertVerifier for PinnedCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let is_pinned =
            |certificate: &&CertificateDer<'_>| <[u8; 32]>::from(Sha256::digest(certificate)) == self.authority_sha256;
        let Some(authority) = intermediates.iter().find(is_pinned) else {
            return Err(Error::InvalidCertificate(CertificateError::UnknownIssuer));
        };
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider())
            .build()
            .map_err(|error| Error::General(error.to_string()))?;
        verifier.verify_server_cert(end_entity, &[], host, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _end_entity: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.2 is not supported".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, end_entity, signed, &provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

/// Connects as `identity` to a server whose certificate must be valid for `host`. The caller must apply a timeout.
pub async fn connect<S>(identity: &Identity, host: &str, stream: S) -> Result<client::TlsStream<S>, String>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let config = client_config(identity).map_err(|error| error.to_string())?;
    reject_removed_node(identity, client_handshake(config, host, stream).await?)
}

/// Rejects a removed node's certificate. Its replacement may have the same address, for which the old certificate is
/// still valid.
fn reject_removed_node<S>(identity: &Identity, stream: client::TlsStream<S>) -> Result<client::TlsStream<S>, String> {
    let end_entity = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let server = CertInfo::from_der(end_entity.ok_or("the server presented no certificate")?)?;
    if identity.revoked_nodes().contains(&server) {
        return Err(format!(
            "the server's certificate was rejected: it belongs to node '{}', which was removed",
            server.name
        ));
    }
    Ok(stream)
}

/// Describes the error that ended a connection. In TLS 1.3 the server checks the client's certificate after the client
/// has finished its handshake, so a rejection surfaces on the first read.
pub fn describe_disconnect(error: &io::Error) -> String {
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    match tls {
        Some(Error::AlertReceived(alert)) => format!(
            "the server rejected this identity ({alert:?}): it may be revoked, expired or from another cluster, or \
             its user may be disabled; see the server's log"
        ),
        // rustls reports a close without its alert at length, with a link to its manual.
        _ if error.kind() == io::ErrorKind::UnexpectedEof => "the server closed it".to_owned(),
        _ => error.to_string(),
    }
}

fn client_config(identity: &Identity) -> Result<ClientConfig, IdentityError> {
    let credentials = identity.credentials();
    ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(|error| identity.unusable(&error))?
        .with_root_certificates(roots(identity)?)
        .with_client_auth_cert(vec![credentials.certificate.clone()], credentials.key.clone_key())
        .map_err(|error| identity.unusable(&error))
}

/// Accepts a client certificate that the CA signed, that has one of `purposes` and that `admit` allows.
struct ClusterClientVerifier {
    ca_verifier: Arc<dyn ClientCertVerifier>,
    admit: AdmissionCheck,
    /// The accepted purposes. The rejection message always asks for a user certificate.
    purposes: &'static [CertPurpose],
}

impl fmt::Debug for ClusterClientVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Certified").finish_non_exhaustive()
    }
}

/// An application-level reason for rejecting a certificate.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct NotAdmitted(String);

impl ClientCertVerifier for ClusterClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.ca_verifier.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.ca_verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.ca_verifier.verify_client_cert(end_entity, intermediates, now)?;
        let admitted = CertInfo::from_der(end_entity).and_then(|cert_info| {
            if !self.purposes.contains(&cert_info.purpose) {
                cert_info.check_purpose(CertPurpose::User)?;
            }
            (self.admit)(&cert_info)
        });
        let rejection =
            |reason| Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(NotAdmitted(reason)))));
        admitted.map(|()| verified).map_err(rejection)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.ca_verifier.verify_tls12_signature(message, end_entity, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.ca_verifier.verify_tls13_signature(message, end_entity, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.ca_verifier.supported_verify_schemes()
    }
}

/// Describes a handshake error for humans. `other` names the remote side: "client" or "server".
fn describe_handshake_error(error: &io::Error, other: &str) -> String {
    let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) else {
        return match error.kind() {
            io::ErrorKind::UnexpectedEof => format!("the {other} closed the connection during the TLS handshake"),
            _ => format!("the connection to the {other} failed during the TLS handshake: {error}"),
        };
    };
    match tls {
        Error::NoCertificatesPresented => format!("the {other} presented no certificate"),
        Error::InvalidCertificate(reason) => {
            format!("the {other}'s certificate was rejected: {}", describe_certificate_error(reason))
        }
        Error::InvalidMessage(_) => {
            format!("the {other} sent data that is not TLS: is it using plain 9P, as with a tcp! dial string?")
        }
        Error::AlertReceived(alert) => format!("the {other} refused the connection: {alert:?}"),
        Error::PeerIncompatible(_) => format!("the {other} does not support this TLS 1.3 configuration: {tls}"),
        other => other.to_string(),
    }
}

fn describe_certificate_error(reason: &CertificateError) -> String {
    let date = |time: &UnixTime| rfc3339(time.as_secs().saturating_mul(1000));
    match reason {
        CertificateError::ExpiredContext { not_after, .. } => format!("it expired at {}", date(not_after)),
        CertificateError::NotValidYetContext { time, not_before } => {
            format!("it is not valid before {}, and the local clock shows {}", date(not_before), date(time))
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "it is not signed by this cluster's CA".to_owned()
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            let names: Vec<&str> = presented.iter().map(|name| bare_name(name)).collect();
            format!("it is not valid for {}, only for {}", expected.to_str(), names.join(", "))
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "it was issued for another purpose: user and node certificates are not interchangeable".to_owned()
        }
        CertificateError::Other(other) => other.to_string(),
        other => other.to_string(),
    }
}

/// Extracts the name from webpki's `DnsName("alpha")` or `IpAddress(10.0.0.1)`.
fn bare_name(presented: &str) -> &str {
    let inner = presented.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')'));
    inner.unwrap_or(presented).trim_matches('"')
}
