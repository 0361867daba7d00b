//! `blixard ca`: the cluster's own authority, and the certificates by which users and nodes know each other over TLS.
//!
//! In DATA/ca, which is closed to others: `ca.key` and `ca.pem` are the authority, `node.pem` is the node's identity, `issued`
//! has a line for each certificate. Whoever has `ca.key` can be anybody. What is revoked is known to the cluster, not here.
//! Knows `ninep` (identities), `clock` and `text`.

use crate::ninep::tls::cert_info::{CertInfo, CertPurpose};
use crate::text::attrs::{quote, shown};
use crate::text::{Refusal, columns::Table, name, time::rfc3339};
use crate::util::atomic_file;
use crate::util::clock::{ClockError, system_millis};
use clap::{Args, Subcommand};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertificateSigningRequestParams, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, SerialNumber, date_time_ymd,
};
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long the authority is valid, in days: longer than a cluster's machines last.
const AUTHORITY_DAYS: u64 = 3_650;
/// How long a certificate is valid unless it is said, in days.
const USER_CERT_DAYS: u64 = 365;
/// The most days that can be asked for: no certificate outlives its authority.
const DAYS_MAX: u64 = AUTHORITY_DAYS;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Nodes' certificates begin so much earlier, for users whose clocks are behind.
const CLOCK_SKEW_MARGIN: Duration = Duration::from_secs(60 * 60);
/// A serial number, in bytes: random, so that none can be guessed and none comes twice.
const SERIAL_BYTES: usize = 16;
/// The attribute `serialNumber` of a name: the number of a device, here of a node (X.520, 6.2.9).
const SERIAL_NUMBER_OID: [u64; 4] = [2, 5, 4, 5];
/// What is read of a file here at most, in bytes: a key, a certificate, or a hundred thousand lines of what was issued.
const FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Where the authority is.
#[derive(Debug, Clone, Args)]
pub struct CaLocation {
    /// The node's data folder; default: as configured, else /var/lib/blixard
    #[arg(long, value_name = "DIR")]
    data: Option<String>,
}

/// What to do with it.
#[derive(Debug, Clone, Subcommand)]
pub enum CaCommand {
    /// Issue a certificate: the identity of a user, or of another node
    Issue {
        /// Where the authority is
        #[command(flatten)]
        place: CaLocation,
        /// The user's name, or the node's
        name: String,
        /// It is for a node: its number, as nodes/list has it
        #[arg(long, value_name = "NUMBER", requires = "host")]
        node: Option<u64>,
        /// A name or address by which others reach that node; may be given more than once
        #[arg(long, value_name = "HOST", requires = "node")]
        host: Vec<String>,
        /// How long it is valid; default: a user's 365, a node's 3650
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..=DAYS_MAX))]
        days: Option<u64>,
        /// The file to write, which must not be there yet; '-': the standard output; default: NAME.pem
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// List what was issued
    List {
        /// Where the authority is
        #[command(flatten)]
        place: CaLocation,
    },
    /// Have the cluster take a user's certificates no more: this one, or all that were issued here; ends their connections
    Revoke {
        /// Where the authority is
        #[command(flatten)]
        place: CaLocation,
        /// The user's name
        name: String,
        /// Which, as `blixard ca list` shows it
        serial: Option<String>,
    },
}

/// Why it can't be done. Each message says what would be right.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    /// No authority.
    #[error("not found: there is no authority's key in {}: it is on the nodes that vote, since 'blixard cluster init'; or name the folder with --data", .0.display())]
    Missing(PathBuf),
    /// One already.
    #[error("there is an authority in {} already; whoever wants another one moves that folder away first, and issues all certificates anew", .0.display())]
    Exists(PathBuf),
    /// Others may read the authority's key.
    #[error("{} has mode {mode:04o}, so that others can read the authority's private key; chmod 600 it, or, if others may have seen it, make a new authority", .path.display())]
    KeyExposed {
        /// The file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// The system refused.
    #[error("{}: {source}", .path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// What it said.
        source: io::Error,
    },
    /// Not a name.
    #[error("{0}")]
    Name(Refusal),
    /// Nothing to revoke.
    #[error(
        "not found: no certificate that is still valid was issued here for user '{0}'; give its SERIAL, or see 'blixard ca list'"
    )]
    NothingIssued(String),
    /// Not a serial number, or not of one certificate of this user.
    #[error(
        "invalid serial number '{serial}': 'blixard ca list' shows those of '{user}'; so many digits are enough that it is the only one"
    )]
    Serial {
        /// What was given.
        serial: String,
        /// Whose it was to be.
        user: String,
    },
    /// This machine's clock.
    #[error(transparent)]
    Clock(#[from] ClockError),
    /// Cryptography.
    #[error("the certificate can't be made: {0}")]
    Crypto(#[from] rcgen::Error),
    /// What was made is not what was wanted.
    #[error("the certificate can't be made: {0}")]
    Unparsable(String),
}

/// A node as its certificate names it. The number tells it from another node that has its name later.
#[derive(Debug, Clone, Copy)]
pub struct NamedNode<'a> {
    /// Its name.
    pub name: &'a str,
    /// Its number.
    pub number: u64,
}

/// Whose a certificate is to be.
#[derive(Clone, Copy)]
enum Subject<'a> {
    User(&'a str),
    Node(NamedNode<'a>),
}

/// The file of the node's identity.
pub fn node_identity(data_dir: &Path) -> PathBuf {
    data_dir.join("ca/node.pem")
}

impl CaCommand {
    /// The data folder that was named.
    pub fn data(&self) -> Option<&String> {
        let (CaCommand::Issue { place, .. } | CaCommand::List { place } | CaCommand::Revoke { place, .. }) = self;
        place.data.as_ref()
    }
}

/// Does it, with the authority of this data folder; the answer is what to print.
///
/// # Errors
/// See [`CaError`].
pub fn run(verb: &CaCommand, data_dir: &Path) -> Result<String, CaError> {
    match verb {
        CaCommand::Issue { name, node, host, days, out, .. } => {
            let authority = Authority::load(data_dir)?;
            let subject = node.map_or(Subject::User(name), |number| Subject::Node(NamedNode { name, number }));
            let days = days.unwrap_or(if node.is_some() { DAYS_MAX } else { USER_CERT_DAYS });
            let identity = authority.issue(subject, host, days)?;
            write_identity(out.clone().unwrap_or_else(|| PathBuf::from(format!("{name}.pem"))), &identity)
        }
        CaCommand::List { .. } => list(data_dir),
        CaCommand::Revoke { name, serial, .. } => revoke_commands(data_dir, name, serial.as_deref()),
    }
}

/// The lines for `users/NAME/ctl` that revoke these certificates.
fn revoke_commands(data_dir: &Path, user: &str, serial: Option<&str>) -> Result<String, CaError> {
    name::check(user).map_err(CaError::Name)?;
    let line = |serial: &str| format!("revoke cert={}\n", quote(serial));
    let issued = Authority::dir(data_dir).issued();
    if let Some(serial) = serial {
        let issued = match issued {
            // Another voter may have issued it, or this be no voter.
            Err(CaError::Missing(_)) => Vec::new(),
            issued => issued?,
        };
        return expand_serial(&serial.to_lowercase(), user, &issued).map(|serial| line(&serial));
    }
    let (now_ms, issued) = (system_millis()?, issued?);
    let valid = issued.iter().filter(|i| i.name == user && i.purpose == CertPurpose::User.to_string());
    let lines: String = valid.filter(|i| i.expires_ms > now_ms).map(|i| line(&i.serial)).collect();
    if lines.is_empty() { Err(CaError::NothingIssued(user.to_owned())) } else { Ok(lines) }
}

/// The serial number that is meant: as it is, or the only one of this user's that begins so.
fn expand_serial(given: &str, user: &str, issued: &[IssuedCert]) -> Result<String, CaError> {
    let has_prefix = |issued: &&IssuedCert| !given.is_empty() && issued.serial.starts_with(given);
    match issued.iter().filter(has_prefix).collect::<Vec<_>>().as_slice() {
        [one] if one.name == user && one.purpose == CertPurpose::User.to_string() => Ok(one.serial.clone()),
        [] if given.len() == 2 * SERIAL_BYTES && given.bytes().all(|b| b.is_ascii_hexdigit()) => Ok(given.to_owned()),
        _ => Err(CaError::Serial { serial: shown(given), user: user.to_owned() }),
    }
}

/// Makes the authority of a new cluster, and the identity of its first node, which others reach at these hosts.
///
/// # Errors
/// There is one already, or the system's.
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

/// Makes a new identity for this node, for these hosts.
///
/// # Errors
/// The authority's key is not here, or the system's.
pub fn issue_node_identity(data_dir: &Path, node: NamedNode<'_>, hosts: &[String]) -> Result<(), CaError> {
    let authority = Authority::load(data_dir)?;
    let identity = authority.issue(Subject::Node(node), &with_local_hosts(hosts, node.name), DAYS_MAX)?;
    authority.dir.write_file("node.pem", 0o600, &identity)
}

/// Is the authority's key here, so that others can be let in?
pub fn has_authority_key(data_dir: &Path) -> bool {
    Authority::dir(data_dir).0.join("ca.key").exists()
}

/// The authority's private key, for a node that is to let others in as well.
///
/// # Errors
/// It is not here, or can't be read.
pub fn authority_key(data_dir: &Path) -> Result<String, CaError> {
    Authority::load(data_dir)?;
    Authority::dir(data_dir).read_file("ca.key")
}

/// A key for a machine that wants to join, and its request for a certificate; both in PEM.
///
/// # Errors
/// A name that can't be one.
pub fn create_signing_request(node: &str) -> Result<(String, String), CaError> {
    name::check(node).map_err(CaError::Name)?;
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, node);
    let request = params.serialize_request(&key)?.pem()?;
    Ok((key.serialize_pem(), request))
}

/// A machine's request for a node's certificate, which can be granted once the node has a number. Of the request only the key counts.
pub struct SigningRequest {
    authority: Authority,
    csr: CertificateSigningRequestParams,
    hosts: Vec<String>,
}

impl SigningRequest {
    /// Looks at a request, in PEM, of a node that others reach at these hosts.
    ///
    /// # Errors
    /// The authority's key is not here; the request is none, or these are no hosts.
    pub fn parse(data_dir: &Path, hosts: &[String], request: &str) -> Result<SigningRequest, CaError> {
        CertificateParams::new(hosts)?;
        let csr = CertificateSigningRequestParams::from_pem(request)?;
        Ok(SigningRequest { authority: Authority::load(data_dir)?, csr, hosts: hosts.to_vec() })
    }

    /// The node's certificate, and the authority's, in PEM.
    ///
    /// # Errors
    /// A name that can't be one; this machine's clock; the certificate can't be noted.
    pub fn sign(&self, node: NamedNode<'_>) -> Result<String, CaError> {
        let SigningRequest { authority, csr, hosts } = self;
        let params = authority.params(Subject::Node(node), &with_local_hosts(hosts, node.name), DAYS_MAX)?;
        let certificate = params.signed_by(&csr.public_key, &authority.issuer)?;
        authority.dir.record_issued(&CertInfo::from_der(certificate.der()).map_err(CaError::Unparsable)?)?;
        Ok([certificate.pem(), authority.certificate.clone()].concat())
    }
}

/// Keeps what a node was given that has joined.
///
/// # Errors
/// The system's.
pub fn store_credentials(
    data_dir: &Path,
    key: &str,
    certificates: &str,
    authority_key: Option<&str>,
) -> Result<(), CaError> {
    create_dirs(data_dir)?;
    let dir = Authority::dir(data_dir);
    let authority = certificates.rfind("-----BEGIN CERTIFICATE-----").and_then(|at| certificates.get(at..));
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

/// The hosts of a node, with those by which it reaches itself.
fn with_local_hosts(hosts: &[String], node: &str) -> Vec<String> {
    let mut all: Vec<String> = hosts.to_vec();
    for own in [node, "localhost", "127.0.0.1", "::1"] {
        if !all.iter().any(|host| host == own) {
            all.push(own.to_owned());
        }
    }
    all
}

/// Where an authority is, or is to be.
struct CaDir(PathBuf);

/// A certificate that was issued: a line of `issued`.
struct IssuedCert {
    serial: String,
    purpose: String,
    name: String,
    issued: String,
    expires: String,
    expires_ms: u64,
}

impl CaDir {
    fn io_error(&self, file: &str) -> impl Fn(io::Error) -> CaError {
        let path = self.0.join(file);
        move |source| CaError::Io { path: path.clone(), source }
    }

    /// Writes a file as a whole: it has what it had before, or this.
    fn write_file(&self, file: &str, mode: u32, text: &str) -> Result<(), CaError> {
        atomic_file::replace(&self.0.join(file), mode, text.as_bytes()).map_err(self.io_error(file))
    }

    fn read_file(&self, file: &str) -> Result<String, CaError> {
        let mut text = String::new();
        match File::open(self.0.join(file)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(CaError::Missing(self.0.clone())),
            Err(error) => Err(self.io_error(file)(error)),
            Ok(input) => {
                input.take(FILE_BYTES_MAX).read_to_string(&mut text).map_err(self.io_error(file))?;
                Ok(text)
            }
        }
    }

    /// Notes a certificate before anybody has it.
    fn record_issued(&self, cert_info: &CertInfo) -> Result<(), CaError> {
        let CertInfo { serial, purpose, name, issued_ms, expires_ms, .. } = cert_info;
        let line = format!("{serial} {purpose} {name} {} {} {expires_ms}\n", rfc3339(*issued_ms), rfc3339(*expires_ms));
        let append = || {
            let mut file = OpenOptions::new().append(true).create(true).mode(0o600).open(self.0.join("issued"))?;
            file.write_all(line.as_bytes())?;
            file.sync_all()
        };
        append().map_err(self.io_error("issued"))
    }

    /// All that were issued, the oldest first.
    fn issued(&self) -> Result<Vec<IssuedCert>, CaError> {
        let text = match self.read_file("issued") {
            // Another voter has issued all that there are.
            Err(CaError::Missing(_)) if self.0.join("ca.key").exists() => String::new(),
            text => text?,
        };
        let parse = |line: &str| {
            let mut words = line.split(' ').map(str::to_owned);
            let mut next = || words.next();
            Some(IssuedCert {
                serial: next()?,
                purpose: next()?,
                name: next()?,
                issued: next()?,
                expires: next()?,
                expires_ms: next()?.parse().ok()?,
            })
        };
        Ok(text.lines().filter_map(parse).collect())
    }
}

fn list(data_dir: &Path) -> Result<String, CaError> {
    let mut table = Table::new(&["serial", "for", "name", "issued", "expires"]);
    for IssuedCert { serial, purpose, name, issued, expires, .. } in Authority::dir(data_dir).issued()? {
        table.row([serial, purpose, name, issued, expires]);
    }
    Ok(table.print())
}

/// The authority.
struct Authority {
    dir: CaDir,
    certificate: String,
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
        Ok(Authority { dir, certificate, issuer })
    }

    /// A new identity, in PEM: its key, its certificate, and the authority's.
    fn issue(&self, subject: Subject<'_>, hosts: &[String], days: u64) -> Result<String, CaError> {
        let params = self.params(subject, hosts, days)?;
        let key = KeyPair::generate()?;
        let certificate: Certificate = params.signed_by(&key, &self.issuer)?;
        self.dir.record_issued(&CertInfo::from_der(certificate.der()).map_err(CaError::Unparsable)?)?;
        Ok([key.serialize_pem(), certificate.pem(), self.certificate.clone()].concat())
    }
}

impl Authority {
    /// What a new certificate says, with a number of its own.
    fn params(&self, subject: Subject<'_>, hosts: &[String], days: u64) -> Result<CertificateParams, CaError> {
        let (Subject::User(name) | Subject::Node(NamedNode { name, .. })) = subject;
        name::check(name).map_err(CaError::Name)?;
        let mut params = leaf_params(subject, hosts, days)?;
        let mut serial = [0; SERIAL_BYTES];
        rustix::rand::getrandom(&mut serial, rustix::rand::GetRandomFlags::empty())
            .map_err(|errno| self.dir.io_error("issued")(errno.into()))?;
        params.serial_number = Some(SerialNumber::from_slice(&serial));
        Ok(params)
    }
}

/// Valid from so long ago for so many days.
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
    // Days more than any certificate of it, so that those of the same day fit in.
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
            // It begins now: what was issued for an earlier user of the name is told by it.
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

/// Writes an identity where it was wanted; the answer is what to print.
fn write_identity(path: PathBuf, identity: &str) -> Result<String, CaError> {
    if path == Path::new("-") {
        return Ok(identity.to_owned());
    }
    let written = || {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
        file.write_all(identity.as_bytes())?;
        file.sync_all()
    };
    written().map_err(|source| CaError::Io { path: path.clone(), source })?;
    Ok(format!("wrote the identity {}\n", path.display()))
}
