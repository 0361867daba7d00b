//! The `[oidc]` section: single sign-on with OpenID Connect.

use std::path::PathBuf;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OidcConfig {
    /// `None` if the node has no provider.
    pub issuer: Option<String>,
    pub client_id: String,
    /// `None` for a public client.
    pub client_secret_file: Option<PathBuf>,
    /// Requested besides the usual ones.
    pub scopes: Vec<String>,
    pub groups_claim: String,
    /// The groups that give each role.
    pub admins: Vec<String>,
    pub operators: Vec<String>,
    pub viewers: Vec<String>,
    pub lifetime_ms: u64,
}

impl Default for OidcConfig {
    fn default() -> OidcConfig {
        OidcConfig {
            issuer: None,
            client_id: String::new(),
            client_secret_file: None,
            scopes: Vec::new(),
            groups_claim: "groups".to_owned(),
            admins: Vec::new(),
            operators: Vec::new(),
            viewers: Vec::new(),
            lifetime_ms: 12 * 3_600_000,
        }
    }
}

impl OidcConfig {
    pub(super) fn has_groups(&self) -> bool {
        !(self.admins.is_empty() && self.operators.is_empty() && self.viewers.is_empty())
    }
}
