//! ACME Renewal Information (ARI, RFC 9773): the CA suggests when to renew, and so can announce a revocation.
//!
//! instant-acme's own request needs an account, and a further feature of the crate `time`.

use super::client::{Client, retry_after};
use crate::ingress::certificates::Certificates;
use blixard_engine_state::ingress::Issued;
use instant_acme::CertificateIdentifier;
use jiff::Timestamp;
use rustls::pki_types::Der;
use serde_json::Value;
use std::io;
use std::time::{Duration, SystemTime};
use x509_parser::extensions::ParsedExtension;
use xxhash_rust::xxh3::xxh3_64;

pub(super) struct Suggestion {
    pub(super) renew_ms: u64,
    /// When the CA wants to be asked again.
    pub(super) retry_after: Option<Duration>,
}

/// The URL of the CA's renewal information. None if it offers none.
pub(super) async fn locate(client: &Client, directory: &str) -> io::Result<Option<String>> {
    let (_, resources) = client.get(directory).await?;
    Ok(resources.get("renewalInfo").and_then(Value::as_str).map(|url| url.trim_end_matches('/').to_owned()))
}

pub(super) async fn fetch(
    certificates: &Certificates,
    client: &Client,
    url: &str,
    name: &str,
    issued: &Issued,
) -> io::Result<Suggestion> {
    let id = identifier(certificates, name, issued).await?.to_string();
    let (headers, info) = client.get(&format!("{url}/{id}")).await?;
    let renew_ms = choose(&info, &id, issued).ok_or_else(|| io::Error::other("the CA suggests no valid window"))?;
    Ok(Suggestion { renew_ms, retry_after: retry_after(&headers, SystemTime::now()) })
}

/// The time looks random, which spreads the CA's load, but changes only with the window.
fn choose(info: &Value, id: &str, issued: &Issued) -> Option<u64> {
    let start_ms = millis(info.pointer("/suggestedWindow/start")?)?;
    let end_ms = millis(info.pointer("/suggestedWindow/end")?)?;
    let offset_ms = xxh3_64(id.as_bytes()).checked_rem(end_ms.checked_sub(start_ms)?)?;
    // Whatever the CA says, a renewal that fails needs time for further attempts.
    let latest_ms = issued.until_ms - issued.until_ms.saturating_sub(issued.from_ms) / 10;
    Some(latest_ms.min(start_ms + offset_ms))
}

fn millis(time: &Value) -> Option<u64> {
    time.as_str()?.parse::<Timestamp>().ok()?.as_millisecond().try_into().ok()
}

pub(super) async fn identifier(
    certificates: &Certificates,
    name: &str,
    issued: &Issued,
) -> io::Result<CertificateIdentifier<'static>> {
    let loaded = certificates.open(name, issued).await?.load()?;
    let der = loaded.end_entity_cert().map_err(io::Error::other)?;
    let (_rest, leaf) = x509_parser::parse_x509_certificate(der).map_err(io::Error::other)?;
    for extension in leaf.extensions() {
        if let ParsedExtension::AuthorityKeyIdentifier(authority) = extension.parsed_extension()
            && let Some(key) = &authority.key_identifier
        {
            return Ok(CertificateIdentifier::new(Der::from_slice(key.0), Der::from_slice(leaf.raw_serial())));
        }
    }
    Err(io::Error::other("the certificate does not identify its authority's key"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_engine_state::ingress::Issuer;
    use serde_json::json;

    #[test]
    fn the_time_is_in_the_window_and_before_the_certificates_end() {
        let issued = Issued {
            issuer: Issuer::Cluster,
            key: String::new(),
            sealed: Vec::new(),
            from_ms: 0,
            until_ms: 100_000,
            first_from_ms: None,
            renew_ms: None,
        };
        let chosen = |start: &str, end: &str| {
            let [start, end] = [start, end].map(|time| format!("1970-01-01T{time}Z"));
            choose(&json!({"suggestedWindow": {"start": start, "end": end}}), "a.b", &issued)
        };
        assert!((10_000..20_000).contains(&chosen("00:00:10", "00:00:20").unwrap()));
        assert_eq!(chosen("01:00:00", "02:00:00"), Some(90_000));
        for (start, end) in [("00:00:20", "00:00:10"), ("00:00:10", "00:00:10"), ("soon", "00:00:10")] {
            assert_eq!(chosen(start, end), None);
        }
    }
}
