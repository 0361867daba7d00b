//! An identity: who one is to others, in one PEM file with a private key, its certificate, and the authority's certificates.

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

/// The longest file, in bytes: a key and a dozen certificates.
const FILE_BYTES_MAX: u64 = 256 * 1024;
/// Permission bits that nobody but the owner may have on a private key.
const OTHERS_MODE: u32 = 0o077;

/// Why an identity can't be used. Each message says what would be right.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The file can't be had.
    #[error("the identity {} can't be read: {source}; {advice}", .path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
        /// What would make one.
        advice: &'static str,
    },
    /// Others may read the private key.
    #[error(
        "the identity {} has mode {mode:04o}, so that others can read its private key; chmod 600 it, or, if others may \
         have seen it, have it revoked and issue a new one", .path.display()
    )]
    InsecureMode {
        /// The file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// Something is missing in it, or it is none.
    #[error("the identity {} is invalid: {reason}", .path.display())]
    Invalid {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
}

/// Who one is.
pub struct Identity {
    path: PathBuf,
    cert_info: CertInfo,
    chain: Vec<CertificateDer<'static>>,
    authorities: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    revoked_nodes: RevokedNodes,
}

impl std::fmt::Debug for Identity {
    /// Without the key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity").field("path", &self.path).field("holder", &self.cert_info).finish_non_exhaustive()
    }
}

impl Identity {
    /// The file of a user's identity: what BLIXARD_IDENTITY names, else `blixard/identity.pem` in the user's folder of
    /// configurations.
    pub fn default_path() -> PathBuf {
        let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let home = || variable("HOME").unwrap_or_else(|| PathBuf::from("/")).join(".config");
        let config_dir = || variable("XDG_CONFIG_HOME").unwrap_or_else(home);
        variable("BLIXARD_IDENTITY").unwrap_or_else(|| config_dir().join("blixard/identity.pem"))
    }

    /// Reads the file.
    ///
    /// # Errors
    /// It is not there, others may read it, it is no identity, or its time has not come or is over.
    pub fn read(path: &Path) -> Result<Identity, IdentityError> {
        let unreadable = |source: io::Error| {
            let advice = match source.kind() {
                io::ErrorKind::NotFound => {
                    "a node's is made by 'blixard cluster init', a user's by 'blixard ca issue NAME'"
                }
                _ => "it must be a file that you may read",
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
        let requirement = "a private key, its certificate, and the authority's certificate are needed, in PEM";
        let key = PrivateKeyDer::from_pem_slice(text)
            .map_err(|_| invalid(format!("it has no private key; {requirement}")))?;
        let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text).collect();
        let certificates = certificates.map_err(|error| invalid(format!("it is no PEM: {error}; {requirement}")))?;
        let (leaf, authorities) = match certificates.split_first() {
            None => return Err(invalid(format!("it has no certificate; {requirement}"))),
            Some((_, [])) => return Err(invalid(format!("it has only one certificate; {requirement}"))),
            Some((leaf, authorities)) => (leaf.clone(), authorities.to_vec()),
        };
        let cert_info =
            CertInfo::from_der(&leaf).map_err(|reason| invalid(format!("its certificate is not right: {reason}")))?;
        let now_ms = system_millis().map_err(|error| invalid(format!("whether it is valid can't be told: {error}")))?;
        cert_info.check_time(now_ms).map_err(|reason| {
            invalid(format!("its certificate, of '{}', is out of date: {reason}; issue a new one", cert_info.name))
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

    /// The same, which takes none of these for a server, whatever host its certificate names.
    pub fn with_revoked_nodes(self, revoked_nodes: RevokedNodes) -> Identity {
        Identity { revoked_nodes, ..self }
    }

    /// Whom it refuses.
    pub fn revoked_nodes(&self) -> &RevokedNodes {
        &self.revoked_nodes
    }

    /// Whose it is.
    pub fn cert_info(&self) -> &CertInfo {
        &self.cert_info
    }

    /// Is it for this?
    ///
    /// # Errors
    /// It is for something else.
    pub fn check_purpose(&self, wanted: CertPurpose) -> Result<(), IdentityError> {
        self.cert_info.check_purpose(wanted).map_err(|reason| self.unusable(&reason))
    }

    /// Its certificate.
    pub(super) fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.chain.clone()
    }

    /// The authorities whose certificates it believes.
    pub(super) fn authorities(&self) -> &[CertificateDer<'static>] {
        &self.authorities
    }

    /// Its private key.
    pub(super) fn key(&self) -> PrivateKeyDer<'static> {
        self.key.clone_key()
    }

    /// The error of an identity that is none for this use.
    pub(super) fn unusable(&self, reason: &dyn Display) -> IdentityError {
        IdentityError::Invalid { path: self.path.clone(), reason: reason.to_string() }
    }
}
