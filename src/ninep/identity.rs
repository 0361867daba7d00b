//! A TLS identity: one PEM file with a private key, its certificate and the CA certificates.

use super::tls::cert_info::{CertInfo, CertPurpose};
use super::tls::revoked_nodes::RevokedNodes;
use crate::util::clock::system_millis;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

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

/// A private key with its certificate and the trusted CA certificates.
pub struct Identity {
    path: PathBuf,
    cert_info: CertInfo,
    chain: Vec<CertificateDer<'static>>,
    authorities: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    revoked_nodes: RevokedNodes,
}

impl std::fmt::Debug for Identity {
    /// Omits the private key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity").field("path", &self.path).field("holder", &self.cert_info).finish_non_exhaustive()
    }
}

impl Identity {
    /// The default path of a user's identity: `$BLIXARD_IDENTITY`, or else `blixard/identity.pem` in the XDG
    /// configuration directory.
    pub fn default_path() -> PathBuf {
        let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let home = || variable("HOME").unwrap_or_else(|| PathBuf::from("/")).join(".config");
        let config_dir = || variable("XDG_CONFIG_HOME").unwrap_or_else(home);
        variable("BLIXARD_IDENTITY").unwrap_or_else(|| config_dir().join("blixard/identity.pem"))
    }

    /// Loads an identity file.
    ///
    /// # Errors
    /// The file is missing, accessible to other users or malformed, or its certificate is outside its validity period.
    pub fn read(path: &Path) -> Result<Identity, IdentityError> {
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
        let mode = file.metadata().map_err(unreadable)?.mode() & 0o7777;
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
        let now_ms = system_millis().map_err(|error| invalid(format!("cannot check its validity period: {error}")))?;
        cert_info.check_time(now_ms).map_err(|reason| {
            invalid(format!("its certificate for '{}' is out of date: {reason}; issue a new one", cert_info.name))
        })?;
        Ok(Identity {
            path: path.to_owned(),
            cert_info,
            chain: vec![leaf],
            authorities,
            key,
            revoked_nodes: RevokedNodes::default(),
        })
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
    pub fn cert_info(&self) -> &CertInfo {
        &self.cert_info
    }

    /// Fails unless the certificate has the `wanted` purpose.
    pub fn check_purpose(&self, wanted: CertPurpose) -> Result<(), IdentityError> {
        self.cert_info.check_purpose(wanted).map_err(|reason| self.unusable(&reason))
    }

    pub(super) fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.chain.clone()
    }

    /// The trusted CA certificates.
    pub(super) fn authorities(&self) -> &[CertificateDer<'static>] {
        &self.authorities
    }

    pub(super) fn key(&self) -> PrivateKeyDer<'static> {
        self.key.clone_key()
    }

    /// Builds the error for an identity that is unsuitable for its intended use.
    pub(super) fn unusable(&self, reason: &dyn Display) -> IdentityError {
        IdentityError::Invalid { path: self.path.clone(), reason: reason.to_string() }
    }
}
