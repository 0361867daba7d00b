//! ACME's external account binding (RFC 8555, section 7.3.4), which ties the cluster's account to a CA's customer.

use blixard_text::{Refusal, name};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

const KEY_ID_BYTES_MAX: usize = 256;

/// The setting `acme-eab=KEY_ID:SECRET`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalAccount {
    pub key_id: String,
    /// The name of the secret that has the MAC key.
    pub secret: String,
}

impl FromStr for ExternalAccount {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<ExternalAccount, Refusal> {
        let (key_id, secret) = text.rsplit_once(':').unwrap_or_default();
        let is_key_id = (1..=KEY_ID_BYTES_MAX).contains(&key_id.len()) && key_id.bytes().all(|b| b.is_ascii_graphic());
        if !is_key_id || name::check(secret).is_err() {
            // The text may contain the key, so the message does not repeat it.
            return Err(Refusal::invalid(
                "invalid binding: give KEY_ID:SECRET, where SECRET is the name of a secret that has the CA's HMAC key",
            ));
        }
        Ok(ExternalAccount { key_id: key_id.to_owned(), secret: secret.to_owned() })
    }
}

impl fmt::Display for ExternalAccount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.key_id, self.secret)
    }
}

/// The account that was created with a binding. It is kept, because some CAs accept each binding only once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BoundAccount {
    pub directory: String,
    /// That of the binding.
    pub key_id: String,
    /// The id of the cluster key that opens `sealed`.
    pub key: String,
    /// Its URL and private key, as JSON.
    #[serde(with = "serde_bytes")]
    pub sealed: Vec<u8>,
}
