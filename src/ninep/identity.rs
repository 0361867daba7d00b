//! A TLS identity: one PEM file with a private key, its certificate and the CA certificates.

use super::tls::cert_info::{CertInfo, CertPurpose};
use super::tls::expiry::Expiry;
use super::tls::revoked_nodes::RevokedNodes;
use arc_swap::ArcSwap;
use blixard_text::hex;
use blixard_util::clock::system_millis;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use sha2::{Digest, Sha256};
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The maximum file size: enough for a key and a dozen certificates.
const FILE_BYTES_MAX: u64 = 256 * 1024;
/// The group and other permission bits, which must be clear on a private key.
const OTHERS_MODE: u32 = 0o077;

/// The reason that an identity cannot be used. The messages include the remedy.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("cannot read the identity {}: {source}; {advice}", .path.display())]
    Unreadable {
        path: PathBuf,
        source: io::Error,
        /// How to obtain a readable identity.
        advice: &'static str,
    },
    #[error("this server has no identity")]
    Missing,
    /// Other users can access the private key.
    #[error(
        "the identity {} has mode {mode:04o}, so other users can read its private key; chmod 600 it, or, if the key \
         may have leaked, revoke it and issue a new one", .path.display()
    )]
    InsecureMode { path: PathBuf, mode: u32 },
    /// The file is incomplete, malformed or unsuitable.
    #[error("the identity {} is invalid: {reason}", .path.display())]
    Invalid { path: PathBuf, reason: String },
}

/// A private key with its certificate and the trusted CA certificates. Clones share them, also after a
/// [reload](Identity::reload).
#[derive(Clone)]
pub struct Identity {
    path: PathBuf,
    credentials: Arc<ArcSwap<Credentials>>,
    revoked_nodes: RevokedNodes,
}

/// The contents of an identity file.
pub(super) struct Credentials {
    cert_info: CertInfo,
    expiry: Expiry,
    pub(super) certificate: CertificateDer<'static>,
    /// The trusted CA certificates.
    pub(super) authorities: Vec<CertificateDer<'static>>,
    pub(super) key: PrivateKeyDer<'static>,
}

impl std::fmt::Debug for Identity {
    /// Omits the private key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity").field("path", &self.path).field("holder", &self.cert_info()).finish_non_exhaustive()
    }
}

fn path_variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

impl Identity {
    /// The default path of a user's identity: `$BLIXARD_IDENTITY`, or else `blixard/identity.pem` in the XDG
    /// configuration directory.
    pub fn default_path() -> PathBuf {
        path_variable("BLIXARD_IDENTITY").unwrap_or_else(|| Identity::config_dir().join("identity.pem"))
    }

    /// The directory of the user's default identity and saved contexts.
    pub fn config_dir() -> PathBuf {
        let home = || path_variable("HOME").unwrap_or_else(|| PathBuf::from("/")).join(".config");
        path_variable("XDG_CONFIG_HOME").unwrap_or_else(home).join("blixard")
    }

    /// Loads an identity file.
    ///
    /// # Errors
    /// The file is missing, accessible to other users or malformed, or its certificate is outside its validity period.
    pub fn read(path: &Path) -> Result<Identity, IdentityError> {
        Identity::read_owned_by(path, None)
    }

    /// Like [`Identity::read`]. If `owner` is given, the file must belong to that uid.
    pub fn read_owned_by(path: &Path, owner: Option<u32>) -> Result<Identity, IdentityError> {
        let identity = Identity::load(path, owner)?;
        let cert_info = identity.cert_info();
        let now_ms = system_millis()
            .map_err(|error| identity.unusable(&format!("cannot check its validity period: {error}")))?;
        cert_info.check_time(now_ms).map_err(|reason| {
            let (name, remedy) = (&cert_info.name, "issue a new one with 'blixard ca issue' or 'blixard login'");
            identity.unusable(&format!("its certificate for '{name}' is out of date: {reason}; {remedy}"))
        })?;
        Ok(identity)
    }

    /// Like [`Identity::read`], without checking the validity period.
    pub fn read_even_if_expired(path: &Path) -> Result<Identity, IdentityError> {
        Identity::load(path, None)
    }

    fn load(path: &Path, owner: Option<u32>) -> Result<Identity, IdentityError> {
        let unreadable = |source: io::Error| {
            let advice = match source.kind() {
                io::ErrorKind::NotFound => {
                    "'blixard cluster init' creates a node's identity, and 'blixard ca issue NAME' a user's"
                }
                _ => "it must be a file that you can read",
            };
            IdentityError::Unreadable { path: path.to_owned(), source, advice }
        };
        let file = File::open(path).map_err(unreadable)?;
        let metadata = file.metadata().map_err(unreadable)?;
        if let Some(owner) = owner.filter(|owner| *owner != metadata.uid()) {
            let reason = format!("it no longer belongs to uid {owner}; restore its owner, or mount again");
            return Err(IdentityError::Invalid { path: path.to_owned(), reason });
        }
        let mode = metadata.mode() & 0o7777;
        if mode & OTHERS_MODE != 0 {
            return Err(IdentityError::InsecureMode { path: path.to_owned(), mode });
        }
        let mut text = Vec::new();
        file.take(FILE_BYTES_MAX).read_to_end(&mut text).map_err(unreadable)?;
        Identity::parse(path, &text)
    }

    fn parse(path: &Path, text: &[u8]) -> Result<Identity, IdentityError> {
        let invalid = |reason: String| IdentityError::Invalid { path: path.to_owned(), reason };
        let requirement = "it must contain a private key, its certificate and the CA certificate, in PEM";
        let key = PrivateKeyDer::from_pem_slice(text)
            .map_err(|_| invalid(format!("it has no private key; {requirement}")))?;
        let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text).collect();
        let certificates =
            certificates.map_err(|error| invalid(format!("it is not valid PEM: {error}; {requirement}")))?;
        let (leaf, authorities) = match certificates.split_first() {
            None => return Err(invalid(format!("it has no certificate; {requirement}"))),
            Some((_, [])) => return Err(invalid(format!("it has only one certificate; {requirement}"))),
            Some((leaf, authorities)) => (leaf.clone(), authorities.to_vec()),
        };
        let cert_info =
            CertInfo::from_der(&leaf).map_err(|reason| invalid(format!("its certificate is malformed: {reason}")))?;
        let authority_ms = authorities.iter().filter_map(|der| Some(CertInfo::from_der(der).ok()?.expires_ms)).max();
        let expiry = Expiry::new(&cert_info, authority_ms.unwrap_or(cert_info.expires_ms));
        let credentials = Credentials { cert_info, expiry, certificate: leaf, authorities, key };
        Ok(Identity {
            path: path.to_owned(),
            credentials: Arc::new(ArcSwap::from_pointee(credentials)),
            revoked_nodes: RevokedNodes::default(),
        })
    }

    /// Reads the file again. New connections, in both directions, then use its certificate.
    ///
    /// # Errors
    /// As for [`Identity::read`], or the file now belongs to another holder. The previous certificate stays in use.
    pub fn reload(&self) -> Result<(), IdentityError> {
        let (old, new) = (self.cert_info(), Identity::read(&self.path)?.credentials());
        let CertInfo { name, node, purpose, .. } = &new.cert_info;
        if (name, *node, *purpose) != (&old.name, old.node, old.purpose) {
            return Err(self.unusable(&format!("its name, node id or purpose differs from that of '{}'", old.name)));
        }
        self.credentials.store(new);
        Ok(())
    }

    /// Makes this identity reject the server certificates of `revoked_nodes` nodes, regardless of their host names.
    pub fn with_revoked_nodes(self, revoked_nodes: RevokedNodes) -> Identity {
        Identity { revoked_nodes, ..self }
    }

    /// The nodes whose server certificates are rejected.
    pub fn revoked_nodes(&self) -> &RevokedNodes {
        &self.revoked_nodes
    }

    /// The details of this identity's certificate.
    pub fn cert_info(&self) -> CertInfo {
        self.credentials.load().cert_info.clone()
    }

    pub fn expiry(&self) -> Expiry {
        self.credentials.load().expiry
    }

    /// The SHA-256 of the CA's first certificate, in hexadecimal. It identifies the cluster.
    pub fn authority_fingerprint(&self) -> Option<String> {
        self.authority_sha256().map(hex)
    }

    /// The SHA-256 of the first CA certificate, which joining nodes pin.
    pub fn authority_sha256(&self) -> Option<[u8; 32]> {
        self.credentials().authorities.first().map(|authority| Sha256::digest(authority).into())
    }

    /// The current [`Expiry::warning`].
    pub fn expiry_warning(&self) -> Option<String> {
        self.expiry().warning(system_millis().ok()?)
    }

    /// Fails unless the certificate has the `wanted` purpose.
    pub fn check_purpose(&self, wanted: CertPurpose) -> Result<(), IdentityError> {
        self.cert_info().check_purpose(wanted).map_err(|reason| self.unusable(&reason))
    }

    pub(super) fn credentials(&self) -> Arc<Credentials> {
        self.credentials.load_full()
    }

    /// Builds the error for an identity that is unsuitable for its intended use.
    pub(super) fn unusable(&self, reason: &dyn Display) -> IdentityError {
        IdentityError::Invalid { path: self.path.clone(), reason: reason.to_string() }
    }
}
