//! The cluster's certificate authority (`blixard ca`). It issues the certificates that authenticate users and nodes
//! over TLS.
//!
//! Its files are in the private directory DATA/ca: `ca.key` and `ca.pem` are the CA's key and certificate, `node.pem`
//! is this node's identity, and `issued` has one line per certificate. The holder of `ca.key` can impersonate any user
//! or node. Revocations are stored in the replicated state, not here.

mod command;
mod files;
mod renewal;

pub use command::{await_next_second, issue, list, list_as_json, revoke_command};
pub use renewal::renew_if_due;

use blixard_ninep::identity::IdentityError;
use blixard_ninep::tls::cert_info::CertInfo;
use blixard_text::{Refusal, name, time::rfc3339};
use blixard_util::clock::{ClockError, system_millis};
use files::CaDir;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertificateSigningRequestParams, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, SerialNumber, date_time_ymd,
};
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Validity of the CA certificate: longer than the life of a cluster's hardware.
const AUTHORITY_DAYS: u64 = 3_650;
/// Default validity of a user certificate.
const USER_CERT_DAYS: u64 = 365;
/// The longest validity that can be requested. It equals the CA's own.
pub const DAYS_MAX: u64 = AUTHORITY_DAYS;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Node and CA certificates are backdated by this much, for clients whose clocks are behind.
const CLOCK_SKEW_MARGIN: Duration = Duration::from_secs(60 * 60);
/// Serial numbers are random, so they are unpredictable and do not repeat.
const SERIAL_BYTES: usize = 16;
/// OID of the `serialNumber` name attribute (X.520, 6.2.9), which holds the node's number.
const SERIAL_NUMBER_OID: [u64; 4] = [2, 5, 4, 5];
const PEM_CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----";

/// The failure of a CA operation.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    #[error(
        "CA key not found in {}: only voters have it, after 'blixard cluster init'; use --data for another data \
         directory", .0.display())]
    Missing(PathBuf),
    #[error(
        "there is already a CA in {}; to replace it, move that directory away and reissue all certificates", .0.display())]
    Exists(PathBuf),
    #[error(
        "{} has mode {mode:04o}, so other users can read the CA's private key; chmod 600 it, or create a new CA if \
         it may have been exposed", .path.display())]
    KeyExposed { path: PathBuf, mode: u32 },
    #[error("{}: {source}", .path.display())]
    Io { path: PathBuf, source: io::Error },
    /// The user or node name is invalid.
    #[error("{0}")]
    Name(Refusal),
    /// The serial number is malformed, or does not identify exactly one of the user's certificates.
    #[error("invalid serial number '{serial}': 'blixard ca list' shows those of '{user}'; a unique prefix is enough")]
    Serial { serial: String, user: String },
    #[error("the CA's certificate expired at {}: start the daemon on this node, which renews it", rfc3339(*.0))]
    Expired(u64),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Clock(#[from] ClockError),
    #[error("cannot create the certificate: {0}")]
    Crypto(#[from] rcgen::Error),
    /// A newly signed certificate could not be parsed.
    #[error("cannot create the certificate: {0}")]
    Unparsable(String),
}

/// A node as named in its certificate. The number distinguishes it from a later node with the same name.
#[derive(Debug, Clone, Copy)]
pub struct NamedNode<'a> {
    pub name: &'a str,
    pub number: u64,
}

/// The subject of a certificate.
#[derive(Clone, Copy)]
enum Subject<'a> {
    User(&'a str),
    Node(NamedNode<'a>),
}

/// The path of this node's identity file.
pub fn node_identity(data_dir: &Path) -> PathBuf {
    data_dir.join("ca/node.pem")
}

/// Makes a serial number from random bytes. Its first byte is never zero, so it is always printed with 32 digits.
fn full_length_serial(mut random: [u8; SERIAL_BYTES]) -> SerialNumber {
    random[0] = random[0].max(1);
    SerialNumber::from_slice(&random)
}

/// Creates the CA of a new cluster and the identity of its first node, which is reachable at `hosts`. Fails if a CA
/// exists.
pub fn bootstrap(data_dir: &Path, node: NamedNode<'_>, hosts: &[String]) -> Result<(), CaError> {
    let dir = Authority::dir(data_dir);
    if dir.0.join("ca.pem").exists() {
        return Err(CaError::Exists(dir.0));
    }
    create_dirs(data_dir)?;
    let key = KeyPair::generate()?;
    let certificate = authority_params(node.name)?.self_signed(&key)?;
    dir.write_file("ca.key", 0o600, &key.serialize_pem())?;
    dir.write_file("ca.pem", 0o644, &certificate.pem())?;
    issue_node_identity(data_dir, node, hosts)
}

/// Issues a new identity for this node, valid for `hosts`. Requires the CA key.
pub fn issue_node_identity(data_dir: &Path, node: NamedNode<'_>, hosts: &[String]) -> Result<(), CaError> {
    let authority = Authority::load(data_dir)?;
    let identity = authority.issue(Subject::Node(node), &with_local_hosts(hosts, node.name), DAYS_MAX)?;
    authority.dir.write_file("node.pem", 0o600, &identity)
}

/// Issues a user's identity, in PEM. Requires the CA key.
pub fn issue_user_identity(data_dir: &Path, user: &str, days: Option<u64>) -> Result<String, CaError> {
    Authority::load(data_dir)?.issue(Subject::User(user), &[], days.unwrap_or(USER_CERT_DAYS))
}

/// Issues a key and a certificate for a web server, in PEM. Without a common name, it identifies no user and no node.
pub fn issue_for_host(data_dir: &Path, host: &str) -> Result<String, CaError> {
    const DAYS: u64 = 90;
    let authority = Authority::load(data_dir)?;
    let mut params = CertificateParams::new([host.to_owned()])?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Blixard ingress");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    set_validity(&mut params, CLOCK_SKEW_MARGIN, DAYS)?;
    let key = KeyPair::generate()?;
    Ok(params.signed_by(&key, &authority.issuer)?.pem() + &key.serialize_pem())
}

/// True if this node has the CA key and can therefore admit other nodes.
pub fn has_authority_key(data_dir: &Path) -> bool {
    Authority::dir(data_dir).0.join("ca.key").exists()
}

/// The CA's private key, to pass to another node that will admit nodes too.
pub fn authority_key(data_dir: &Path) -> Result<String, CaError> {
    Authority::load(data_dir)?;
    Authority::dir(data_dir).read_file("ca.key")
}

/// Generates a key and its certificate signing request, both in PEM.
pub fn create_signing_request(node: &str) -> Result<(String, String), CaError> {
    name::check(node).map_err(CaError::Name)?;
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, node);
    let request = params.serialize_request(&key)?.pem()?;
    Ok((key.serialize_pem(), request))
}

/// The certificate signing request of a joining node or of `blixard login`. Only its public key is used.
pub struct SigningRequest {
    authority: Authority,
    csr: CertificateSigningRequestParams,
    hosts: Vec<String>,
    /// The start of the certificate that this one renews.
    previous_start_ms: Option<u64>,
}

impl SigningRequest {
    /// Parses and validates the PEM request of a node that is reachable at `hosts`. Requires the CA key.
    pub fn parse(data_dir: &Path, hosts: &[String], request: &str) -> Result<SigningRequest, CaError> {
        CertificateParams::new(hosts)?;
        let csr = CertificateSigningRequestParams::from_pem(request)?;
        Ok(SigningRequest {
            authority: Authority::load(data_dir)?,
            csr,
            hosts: hosts.to_vec(),
            previous_start_ms: None,
        })
    }

    /// Makes this a renewal of `previous`, unless the node has moved. It keeps that certificate's hosts and start.
    pub fn replacing(self, previous: &CertInfo) -> SigningRequest {
        if !self.hosts.iter().all(|host| previous.hosts.contains(host)) {
            return self;
        }
        SigningRequest { hosts: previous.hosts.clone(), previous_start_ms: Some(previous.issued_ms), ..self }
    }

    /// Signs the certificate of a user's login, like [`SigningRequest::sign`]. The replicated state has its record.
    pub fn sign_login(&self, user: &str, serial: &[u8], lifetime: Duration) -> Result<String, CaError> {
        let mut params = self.authority.params(Subject::User(user), &[], 0)?;
        params.not_before -= CLOCK_SKEW_MARGIN;
        params.not_after += lifetime;
        params.serial_number = Some(SerialNumber::from_slice(serial));
        Ok(params.signed_by(&self.csr.public_key, &self.authority.issuer)?.pem() + &self.authority.certificate)
    }

    /// Signs and records the node's certificate. Returns it, followed by the CA certificate, in PEM.
    pub fn sign(&self, node: NamedNode<'_>) -> Result<String, CaError> {
        let SigningRequest { authority, csr, hosts, previous_start_ms } = self;
        let mut params = authority.params(Subject::Node(node), &with_local_hosts(hosts, node.name), DAYS_MAX)?;
        if let Some(start_ms) = previous_start_ms {
            renewal::keep_start(&mut params, *start_ms);
        }
        let certificate = params.signed_by(&csr.public_key, &authority.issuer)?;
        authority.dir.record_issued(&CertInfo::from_der(certificate.der()).map_err(CaError::Unparsable)?)?;
        Ok([certificate.pem(), authority.certificate.clone()].concat())
    }
}

/// Stores the credentials that a node received when it joined.
pub fn store_credentials(
    data_dir: &Path,
    key: &str,
    certificates: &str,
    authority_key: Option<&str>,
) -> Result<(), CaError> {
    create_dirs(data_dir)?;
    let dir = Authority::dir(data_dir);
    let authority = certificates.match_indices(PEM_CERTIFICATE).nth(1).and_then(|(at, _)| certificates.get(at..));
    if let Some(authority_key) = authority_key {
        dir.write_file("ca.key", 0o600, authority_key)?;
    }
    dir.write_file("ca.pem", 0o644, authority.unwrap_or_default())?;
    dir.write_file("node.pem", 0o600, &[key, certificates].concat())
}

fn create_dirs(data_dir: &Path) -> Result<(), CaError> {
    for path in [data_dir, &Authority::dir(data_dir).0] {
        let failed = |source| CaError::Io { path: path.to_owned(), source };
        DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(failed)?;
    }
    Ok(())
}

/// `hosts` plus the names at which a node reaches itself.
fn with_local_hosts(hosts: &[String], node: &str) -> Vec<String> {
    let mut all: Vec<String> = hosts.to_vec();
    for own in [node, "localhost", "127.0.0.1", "::1"] {
        if !all.iter().any(|host| host == own) {
            all.push(own.to_owned());
        }
    }
    all
}

struct Authority {
    dir: CaDir,
    /// The CA's first certificate, followed by its newest if it has been renewed.
    certificate: String,
    /// The end of the newest.
    expires_ms: u64,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn dir(data_dir: &Path) -> CaDir {
        CaDir(data_dir.join("ca"))
    }

    fn load(data_dir: &Path) -> Result<Authority, CaError> {
        let dir = Authority::dir(data_dir);
        let (certificate, key) = (dir.read_file("ca.pem")?, dir.read_file("ca.key")?);
        let path = dir.0.join("ca.key");
        let mode = path.metadata().map_err(dir.io_error("ca.key"))?.mode() & 0o7777;
        if mode & 0o077 != 0 {
            return Err(CaError::KeyExposed { path, mode });
        }
        let issuer = Issuer::from_ca_cert_pem(&certificate, KeyPair::from_pem(&key)?)?;
        let expires_ms = renewal::latest_expiry_ms(&certificate)?;
        Ok(Authority { dir, certificate, expires_ms, issuer })
    }

    /// Issues an identity in PEM: a private key, its certificate, and the CA certificate.
    fn issue(&self, subject: Subject<'_>, hosts: &[String], days: u64) -> Result<String, CaError> {
        self.issue_with(&self.params(subject, hosts, days)?)
    }

    fn issue_with(&self, params: &CertificateParams) -> Result<String, CaError> {
        let key = KeyPair::generate()?;
        let certificate: Certificate = params.signed_by(&key, &self.issuer)?;
        self.dir.record_issued(&CertInfo::from_der(certificate.der()).map_err(CaError::Unparsable)?)?;
        Ok([key.serialize_pem(), certificate.pem(), self.certificate.clone()].concat())
    }

    /// The parameters of a new certificate, with a random serial number. It ends no later than the CA.
    fn params(&self, subject: Subject<'_>, hosts: &[String], days: u64) -> Result<CertificateParams, CaError> {
        let (Subject::User(name) | Subject::Node(NamedNode { name, .. })) = subject;
        name::check(name).map_err(CaError::Name)?;
        if self.expires_ms <= system_millis()? {
            return Err(CaError::Expired(self.expires_ms));
        }
        let mut params = leaf_params(subject, hosts, days)?;
        params.not_after = params.not_after.min(date_time_ymd(1970, 1, 1) + Duration::from_millis(self.expires_ms));
        params.serial_number = Some(self.random_serial()?);
        Ok(params)
    }

    fn random_serial(&self) -> Result<SerialNumber, CaError> {
        let mut serial = [0; SERIAL_BYTES];
        rustix::rand::getrandom(&mut serial, rustix::rand::GetRandomFlags::empty())
            .map_err(|errno| self.dir.io_error("issued")(errno.into()))?;
        Ok(full_length_serial(serial))
    }
}

/// Makes the certificate valid from `backdate` before now until `days` after now.
fn set_validity(params: &mut CertificateParams, backdate: Duration, days: u64) -> Result<(), ClockError> {
    let now = Duration::from_millis(system_millis()?);
    let epoch = date_time_ymd(1970, 1, 1);
    let days = u32::try_from(days).unwrap_or(u32::MAX);
    params.not_before = epoch + Duration::from_secs(now.saturating_sub(backdate).as_secs());
    params.not_after = epoch + Duration::from_secs((now + DAY * days).as_secs());
    Ok(())
}

fn authority_params(node: &str) -> Result<CertificateParams, ClockError> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, format!("blixard authority of {node}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    // One extra day, so that it covers certificates of maximum validity issued on the same day.
    set_validity(&mut params, CLOCK_SKEW_MARGIN, AUTHORITY_DAYS + 1)?;
    Ok(params)
}

fn leaf_params(subject: Subject<'_>, hosts: &[String], days: u64) -> Result<CertificateParams, CaError> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    match subject {
        Subject::User(name) => {
            params.distinguished_name.push(DnType::CommonName, name);
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
            // Not backdated: the start time identifies certificates issued to an earlier user of the same name.
            set_validity(&mut params, Duration::ZERO, days)?;
        }
        Subject::Node(NamedNode { name, number }) => {
            params.distinguished_name.push(DnType::CommonName, name);
            params.distinguished_name.push(DnType::CustomDnType(SERIAL_NUMBER_OID.to_vec()), number.to_string());
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
            set_validity(&mut params, CLOCK_SKEW_MARGIN, days)?;
        }
    }
    Ok(params)
}
