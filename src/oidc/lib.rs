//! An OpenID Connect relying party: the authorization code flow with PKCE.
//!
//! It keeps nothing between requests. Each one fetches the provider's metadata and keys, so a rotated key works at
//! once, and a provider that is down affects only new logins.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod claims;
mod transport;

pub use claims::Account;

use blixard_config::OidcConfig;
use blixard_text::attrs::without_bom;
use blixard_text::hex;
use claims::{Claims, IdToken, UserInfo};
use openidconnect::core::{
    CoreAuthenticationFlow, CoreClient, CoreClientAuthMethod, CoreProviderMetadata, CoreTokenResponse,
};
use openidconnect::{
    AuthType, AuthorizationCode, ClientId, ClientSecret, CsrfToken, EndpointMaybeSet, EndpointNotSet, EndpointSet,
    IssuerUrl, Nonce, OAuth2TokenResponse, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, Scope, TokenResponse,
};
use sha2::{Digest, Sha256};
use std::error::Error;
use transport::Transport;

type Client =
    CoreClient<EndpointSet, EndpointNotSet, EndpointNotSet, EndpointNotSet, EndpointMaybeSet, EndpointMaybeSet>;

/// The step that has failed, with the chain of its causes.
#[derive(Debug, thiserror::Error)]
pub enum OidcError {
    #[error("cannot read oidc.client_secret_file: {0}")]
    Secret(std::io::Error),
    #[error("the provider is not available: {0}")]
    Discovery(String),
    #[error("the state does not match: this browser has not started that login")]
    State,
    #[error("the provider has not accepted the code: {0}")]
    Exchange(String),
    #[error("the ID token is invalid: {0}")]
    IdToken(String),
    #[error("cannot read the user's profile: {0}")]
    UserInfo(String),
}

fn failed<E: Error>(step: fn(String) -> OidcError) -> impl Fn(E) -> OidcError {
    move |error| {
        let causes = std::iter::successors(Some(&error as &dyn Error), |&error| error.source());
        step(Vec::from_iter(causes.map(ToString::to_string)).join(": "))
    }
}

/// One attempt to log in.
pub struct Flow<'a> {
    pub config: &'a OidcConfig,
    pub redirect_url: &'a str,
    /// Random, and kept by the browser. The state, the nonce and the PKCE verifier derive from it.
    pub secret: &'a str,
}

impl Flow<'_> {
    /// Where to send the browser.
    pub async fn authorization_url(&self) -> Result<String, OidcError> {
        let (client, scopes) = self.discover().await?;
        let state = CsrfToken::new(self.derive("state"));
        let nonce = self.nonce();
        let (url, ..) = client
            .authorize_url(CoreAuthenticationFlow::AuthorizationCode, || state, || nonce)
            .add_scopes(scopes)
            .set_pkce_challenge(PkceCodeChallenge::from_code_verifier_sha256(&self.verifier()))
            .url();
        transport::check_url(&url).map_err(failed(OidcError::Discovery))?;
        Ok(url.into())
    }

    /// Verifies what the browser has brought back.
    pub async fn redeem(&self, state: &str, code: &str) -> Result<Account, OidcError> {
        if state != self.derive("state") {
            return Err(OidcError::State);
        }
        let (client, _) = self.discover().await?;
        let exchange = client.exchange_code(AuthorizationCode::new(code.to_owned()));
        let exchange = exchange.map_err(failed(OidcError::Exchange))?.set_pkce_verifier(self.verifier());
        let tokens = exchange.request_async(&Transport).await.map_err(failed(OidcError::Exchange))?;
        let claims = self.verify(&client, &tokens)?;
        let mut account = Account::new(claims.issuer(), claims.subject());
        account.complete(&claims, &self.config.groups_claim);
        if account.groups.is_some() && account.name.is_some() {
            return Ok(account);
        }
        // Many providers put these claims only into the profile.
        if let Ok(request) = client.user_info(tokens.access_token().clone(), Some(claims.subject().clone())) {
            let profile: UserInfo = request.request_async(&Transport).await.map_err(failed(OidcError::UserInfo))?;
            account.complete(&profile, &self.config.groups_claim);
        }
        Ok(account)
    }

    fn verify(&self, client: &Client, tokens: &CoreTokenResponse) -> Result<Claims, OidcError> {
        let token = tokens.id_token().ok_or_else(|| OidcError::IdToken("it is missing".to_owned()))?;
        // The library's own type drops the claims that it does not know.
        let token: IdToken = token.to_string().parse().map_err(failed(OidcError::IdToken))?;
        let verifier = client.id_token_verifier().set_other_audience_verifier_fn(|_| true);
        let claims = token.into_claims(&verifier, &self.nonce()).map_err(failed(OidcError::IdToken))?;
        let is_ours = match claims.authorized_party() {
            Some(party) => party == client.client_id(),
            None => claims.audiences().len() == 1,
        };
        if !is_ours {
            return Err(OidcError::IdToken("it was issued to another audience".to_owned()));
        }
        Ok(claims)
    }

    async fn discover(&self) -> Result<(Client, Vec<Scope>), OidcError> {
        let issuer = IssuerUrl::new(self.config.issuer.clone().unwrap_or_default());
        let issuer = issuer.map_err(failed(OidcError::Discovery))?;
        let metadata = CoreProviderMetadata::discover_async(issuer, &Transport).await;
        let metadata = metadata.map_err(failed(OidcError::Discovery))?;
        let scopes = self.scopes(&metadata);
        let auth_type = match metadata.token_endpoint_auth_methods_supported() {
            Some(methods) if !methods.contains(&CoreClientAuthMethod::ClientSecretBasic) => AuthType::RequestBody,
            _ => AuthType::BasicAuth,
        };
        let redirect_url = RedirectUrl::new(self.redirect_url.to_owned()).map_err(failed(OidcError::Discovery))?;
        let id = ClientId::new(self.config.client_id.clone());
        let client = Client::from_provider_metadata(metadata, id, self.client_secret().await?);
        Ok((client.set_redirect_uri(redirect_url).set_auth_type(auth_type), scopes))
    }

    fn scopes(&self, metadata: &CoreProviderMetadata) -> Vec<Scope> {
        let mut scopes = vec!["profile", "email"];
        // It is no standard scope, and some providers refuse one that they do not know.
        if metadata.scopes_supported().into_iter().flatten().any(|scope| scope.as_str() == "groups") {
            scopes.push("groups");
        }
        scopes.extend(self.config.scopes.iter().map(String::as_str));
        scopes.into_iter().map(|scope| Scope::new(scope.to_owned())).collect()
    }

    async fn client_secret(&self) -> Result<Option<ClientSecret>, OidcError> {
        let Some(path) = &self.config.client_secret_file else { return Ok(None) };
        let text = tokio::fs::read_to_string(path).await.map_err(OidcError::Secret)?;
        Ok(Some(ClientSecret::new(without_bom(&text).trim().to_owned())))
    }

    fn nonce(&self) -> Nonce {
        Nonce::new(self.derive("nonce"))
    }

    fn verifier(&self) -> PkceCodeVerifier {
        PkceCodeVerifier::new(self.derive("verifier"))
    }

    fn derive(&self, purpose: &str) -> String {
        hex(Sha256::digest(format!("{purpose} {}", self.secret)))
    }
}
