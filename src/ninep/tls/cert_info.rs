//! Certificate parsing: the subject's name, the serial number, the validity period and the purpose.

use blixard_text::hex;
use blixard_text::time::rfc3339;
use std::net::IpAddr;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::oid_registry::OID_X509_SERIALNUMBER;
use x509_parser::prelude::FromDer;

/// The purpose of a certificate, from its extended key usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertPurpose {
    /// Authenticates a user to nodes (clientAuth only).
    User,
    /// Authenticates a node to users and other nodes (serverAuth as well).
    Node,
    /// Any other purpose, such as signing certificates.
    Other,
}

impl std::fmt::Display for CertPurpose {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            CertPurpose::User => "user",
            CertPurpose::Node => "node",
            CertPurpose::Other => "other",
        })
    }
}

/// The fields of a certificate that Blixard uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertInfo {
    /// The subject's common name.
    pub name: String,
    /// The node id, in a node certificate. Unlike the name, it is never reused by another node.
    pub node: Option<u64>,
    /// The serial number, in lowercase hexadecimal.
    pub serial: String,
    /// The start of the validity period, since the Unix epoch.
    pub issued_ms: u64,
    /// The end of the validity period, since the Unix epoch.
    pub expires_ms: u64,
    pub purpose: CertPurpose,
    /// The subject alternative names: DNS names and IP addresses.
    pub hosts: Vec<String>,
}

impl CertInfo {
    /// Parses a DER certificate without verifying its signature.
    pub fn from_der(der: &[u8]) -> Result<CertInfo, String> {
        let (_, certificate) =
            X509Certificate::from_der(der).map_err(|error| format!("it cannot be parsed: {error}"))?;
        let name = certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        let subject_serial = certificate.subject().iter_by_oid(&OID_X509_SERIALNUMBER).next();
        let milliseconds = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1000);
        let validity = certificate.validity();
        Ok(CertInfo {
            name: name.ok_or("it has no common name")?.to_owned(),
            node: subject_serial.and_then(|number| number.as_str().ok()?.parse().ok()),
            serial: serial(certificate.raw_serial()),
            issued_ms: milliseconds(validity.not_before.timestamp()),
            expires_ms: milliseconds(validity.not_after.timestamp()),
            purpose: purpose(&certificate),
            hosts: hosts(&certificate),
        })
    }

    /// Fails with a message unless the certificate has the `wanted` purpose.
    pub fn check_purpose(&self, wanted: CertPurpose) -> Result<(), String> {
        if self.purpose == wanted {
            return Ok(());
        }
        let actual = match self.purpose {
            CertPurpose::User => "a user certificate",
            CertPurpose::Node => "a node certificate",
            CertPurpose::Other => "a certificate of another type",
        };
        Err(format!("it is {actual} for '{}', but a {wanted} certificate is required", self.name))
    }

    /// Fails with a message unless the certificate is valid at `now_ms`.
    pub fn check_time(&self, now_ms: u64) -> Result<(), String> {
        if now_ms < self.issued_ms {
            let (from, now) = (rfc3339(self.issued_ms), rfc3339(now_ms));
            Err(format!("it is not valid before {from}, and the local clock shows {now}"))
        } else if now_ms > self.expires_ms {
            Err(format!("it expired at {}", rfc3339(self.expires_ms)))
        } else {
            Ok(())
        }
    }
}

/// Formats a serial number without the leading zero byte that keeps a DER integer positive.
fn serial(raw: &[u8]) -> String {
    let digits = match raw {
        [0, rest @ ..] if !rest.is_empty() => rest,
        raw => raw,
    };
    hex(digits)
}

fn purpose(certificate: &X509Certificate<'_>) -> CertPurpose {
    match certificate.extended_key_usage() {
        Ok(Some(usage)) if usage.value.server_auth => CertPurpose::Node,
        Ok(Some(usage)) if usage.value.client_auth => CertPurpose::User,
        _ => CertPurpose::Other,
    }
}

fn hosts(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return Vec::new() };
    let shown = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let ipv4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let address = ipv4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            address.ok().map(|address| address.to_string())
        }
        _ => None,
    };
    names.value.general_names.iter().filter_map(shown).collect()
}
