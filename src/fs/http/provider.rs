//! What the frontend needs for single sign-on.

use async_trait::async_trait;
use blixard_fs_tree::logins::Grant;
use blixard_text::Refusal;
use serde::Deserialize;

/// What a browser brings back from the provider.
#[derive(Deserialize)]
pub struct Answer {
    pub state: String,
    pub code: String,
    /// The secret with which this attempt has started.
    pub secret: String,
    /// From `blixard login`, in PEM.
    pub signing_request: Option<String>,
}

#[async_trait]
pub trait Provider: Send + Sync {
    fn issuer(&self) -> String;

    async fn authorization_url(&self, redirect_url: &str, secret: &str) -> Result<String, Refusal>;

    async fn log_in(&self, redirect_url: &str, answer: &Answer) -> Result<Grant, Refusal>;

    /// Logs the command line in. Returns a line with the nodes' dial strings, and then the certificates in PEM.
    async fn certify(&self, redirect_url: &str, answer: &Answer, request: &str) -> Result<String, Refusal>;
}
