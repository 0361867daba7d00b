//! Renewal on a node that has the CA key: of the CA's certificate, and of the node's own.
//!
//! The CA keeps its key and name, so existing certificates and identity files stay valid, and each key holder can renew
//! it without the others. Its first certificate stays first in `ca.pem`, because join tokens contain that one's hash.

use super::{Authority, CaError, DAYS_MAX, NamedNode, PEM_CERTIFICATE, Subject, authority_params, node_identity};
use blixard_ninep::identity::Identity;
use blixard_ninep::tls::cert_info::CertInfo;
use blixard_ninep::tls::expiry::Expiry;
use blixard_util::clock::system_millis;
use rcgen::{CertificateParams, DistinguishedName, DnType, date_time_ymd};
use std::path::Path;
use std::time::Duration;
use x509_parser::pem::Pem;

/// Renews the CA's certificate and this node's, as far as they are due. Requires the CA key.
pub fn renew_if_due(data_dir: &Path, node: NamedNode<'_>) -> Result<(), CaError> {
    let identity = Identity::read_even_if_expired(&node_identity(data_dir))?;
    let (previous, expiry, now_ms) = (identity.cert_info(), identity.expiry(), system_millis()?);
    // Another node's certificate is left for the daemon to report.
    let is_own = (previous.name.as_str(), previous.node) == (node.name, Some(node.number));
    if !is_own || !(expiry.is_due(now_ms) || expiry.is_authority_due(now_ms)) {
        return Ok(());
    }
    let mut authority = Authority::load(data_dir)?;
    if Expiry::new(&previous, authority.expires_ms).is_authority_due(now_ms) {
        renew_authority(&authority)?;
        authority = Authority::load(data_dir)?;
    }
    let mut params = authority.params(Subject::Node(node), &previous.hosts, DAYS_MAX)?;
    keep_start(&mut params, previous.issued_ms);
    authority.dir.write_file("node.pem", 0o600, &authority.issue_with(&params)?)
}

fn renew_authority(authority: &Authority) -> Result<(), CaError> {
    let first = parse_certificates(&authority.certificate)?.into_iter().next();
    let first = first.ok_or_else(|| CaError::Unparsable("ca.pem is empty".to_owned()))?;
    let mut params = authority_params(&first.name)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, first.name);
    keep_start(&mut params, first.issued_ms);
    // rcgen would derive the serial number from the key, which is the same.
    params.serial_number = Some(authority.random_serial()?);
    let renewed = params.self_signed(authority.issuer.key())?;
    let first_pem = authority.certificate.split(PEM_CERTIFICATE).nth(1).unwrap_or_default();
    authority.dir.write_file("ca.pem", 0o644, &[PEM_CERTIFICATE, first_pem, &renewed.pem()].concat())
}

/// Makes a renewed certificate valid from the start of the previous one. A clock that is years ahead causes a renewal,
/// and the result must still be valid when the clock has been corrected.
pub(super) fn keep_start(params: &mut CertificateParams, start_ms: u64) {
    params.not_before = params.not_before.min(date_time_ymd(1970, 1, 1) + Duration::from_millis(start_ms));
}

/// The latest end of these PEM certificates.
pub(super) fn latest_expiry_ms(pem: &str) -> Result<u64, CaError> {
    Ok(parse_certificates(pem)?.iter().map(|certificate| certificate.expires_ms).max().unwrap_or_default())
}

fn parse_certificates(pem: &str) -> Result<Vec<CertInfo>, CaError> {
    let blocks = Pem::iter_from_buffer(pem.as_bytes());
    let parsed = blocks.map(|block| CertInfo::from_der(&block.map_err(|error| error.to_string())?.contents));
    parsed.collect::<Result<_, String>>().map_err(|reason| CaError::Unparsable(format!("ca.pem: {reason}")))
}
