//! The provider's endpoints: discovery, tokens and userinfo.

use super::error::{OidcError, failed};
use super::jwt::SignedToken;
use super::transport::{Transport, send};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use blixard_config::{OidcConfig, TokenAuthMethod};
use blixard_text::decode;
use openidconnect::core::{CoreClientAuthMethod, CoreProviderMetadata};
use openidconnect::http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use openidconnect::http::{Request, StatusCode};
use openidconnect::url::form_urlencoded::{Serializer, byte_serialize};
use openidconnect::{HttpRequest, HttpResponse, IssuerUrl, JwsSigningAlgorithm};
use serde::Deserialize;
use serde_json::Value;

const JSON: &str = "application/json";

pub(super) struct Provider<'a> {
    config: &'a OidcConfig,
    pub(super) metadata: CoreProviderMetadata,
    client_secret: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct Tokens {
    pub(super) access_token: String,
    pub(super) id_token: Option<String>,
}

/// RFC 6749, section 5.2.
#[derive(Deserialize)]
struct TokenRefusal {
    error: String,
    error_description: Option<String>,
}

impl<'a> Provider<'a> {
    pub(super) async fn discover(config: &'a OidcConfig) -> Result<Provider<'a>, OidcError> {
        let issuer = IssuerUrl::new(config.issuer.clone().unwrap_or_default()).map_err(failed(OidcError::Discovery))?;
        let metadata = CoreProviderMetadata::discover_async(issuer, &Transport).await;
        let metadata = metadata.map_err(failed(OidcError::Discovery))?;
        let mut client_secret = None;
        if let Some(path) = &config.client_secret_file {
            let bytes = tokio::fs::read(path).await.map_err(OidcError::Secret)?;
            let text = decode(&bytes).map_err(|error| OidcError::Secret(error.into()))?;
            client_secret = Some(text.trim().to_owned());
        }
        Ok(Provider { config, metadata, client_secret })
    }

    /// The scopes to request besides `openid`.
    pub(super) fn scopes(&self) -> Vec<String> {
        if !self.config.exact_scopes.is_empty() {
            return self.config.exact_scopes.iter().filter(|scope| *scope != "openid").cloned().collect();
        }
        let mut scopes = vec!["profile".to_owned(), "email".to_owned()];
        // It is no standard scope, and some providers refuse one that they do not know.
        if self.metadata.scopes_supported().into_iter().flatten().any(|scope| scope.as_str() == "groups") {
            scopes.push("groups".to_owned());
        }
        scopes.extend_from_slice(&self.config.scopes);
        scopes
    }

    /// Whether any signature of the provider could be verified.
    pub(super) fn has_key(&self) -> bool {
        let algorithms = self.metadata.id_token_signing_alg_values_supported();
        let may_use_secret = self.client_secret.is_some() && algorithms.iter().any(|one| one.uses_shared_secret());
        may_use_secret || !self.metadata.jwks().keys().is_empty()
    }

    pub(super) fn verify_signature<'t>(
        &self,
        token: &'t str,
        step: fn(String) -> OidcError,
    ) -> Result<SignedToken<'t>, OidcError> {
        SignedToken::verify(token, &self.metadata, self.client_secret.as_deref()).map_err(failed(step))
    }

    /// Exchanges an authorization code for tokens.
    pub(super) async fn exchange(&self, code: &str, verifier: &str, redirect_url: &str) -> Result<Tokens, OidcError> {
        let response = send(self.token_request(code, verifier, redirect_url)?).await;
        let response = response.map_err(failed(OidcError::Exchange))?;
        if response.status() != StatusCode::OK {
            return Err(token_error(&response));
        }
        serde_json::from_slice(response.body()).map_err(failed(OidcError::Exchange))
    }

    fn token_request(&self, code: &str, verifier: &str, redirect_url: &str) -> Result<HttpRequest, OidcError> {
        let Some(url) = self.metadata.token_endpoint() else {
            return Err(OidcError::Discovery("it has no token endpoint".to_owned()));
        };
        let client_id = &self.config.client_id;
        let mut request =
            Request::post(url.as_str()).header(ACCEPT, JSON).header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        let mut form = Serializer::new(String::new());
        form.append_pair("grant_type", "authorization_code").append_pair("code", code);
        form.append_pair("code_verifier", verifier).append_pair("redirect_uri", redirect_url);
        match (&self.client_secret, self.token_auth_method()) {
            (Some(secret), TokenAuthMethod::Basic) => {
                // RFC 6749, section 2.3.1, encodes both parts as in a form.
                let [id, secret] = [client_id, secret].map(|part| String::from_iter(byte_serialize(part.as_bytes())));
                request = request.header(AUTHORIZATION, format!("Basic {}", STANDARD.encode(format!("{id}:{secret}"))));
            }
            (Some(secret), TokenAuthMethod::Post) => {
                form.append_pair("client_id", client_id).append_pair("client_secret", secret);
            }
            (None, _) => {
                form.append_pair("client_id", client_id);
            }
        }
        request.body(form.finish().into_bytes()).map_err(failed(OidcError::Exchange))
    }

    fn token_auth_method(&self) -> TokenAuthMethod {
        if let Some(configured) = self.config.token_auth_method {
            return configured;
        }
        match self.metadata.token_endpoint_auth_methods_supported() {
            Some(methods) if !methods.contains(&CoreClientAuthMethod::ClientSecretBasic) => TokenAuthMethod::Post,
            _ => TokenAuthMethod::Basic,
        }
    }

    /// The claims from the userinfo endpoint, if the provider has one.
    pub(super) async fn profile(&self, access_token: &str, subject: &str) -> Result<Option<Value>, OidcError> {
        let Some(url) = self.metadata.userinfo_endpoint() else { return Ok(None) };
        let request = Request::get(url.as_str()).header(ACCEPT, JSON);
        let request = request.header(AUTHORIZATION, format!("Bearer {access_token}")).body(Vec::new());
        let response = send(request.map_err(failed(OidcError::UserInfo))?).await;
        let response = response.map_err(failed(OidcError::UserInfo))?;
        if response.status() != StatusCode::OK {
            return Err(OidcError::UserInfo(format!("the provider answers {}", response.status())));
        }
        let content_type = response.headers().get(CONTENT_TYPE);
        let is_signed = content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/jwt"));
        let claims: Value = if is_signed {
            self.verify_signature(String::from_utf8_lossy(response.body()).trim(), OidcError::UserInfo)?.claims
        } else {
            serde_json::from_slice(response.body()).map_err(failed(OidcError::UserInfo))?
        };
        if claims.get("sub").and_then(Value::as_str) != Some(subject) {
            return Err(OidcError::UserInfo("it is about another subject than the ID token".to_owned()));
        }
        Ok(Some(claims))
    }
}

fn token_error(response: &HttpResponse) -> OidcError {
    let Ok(TokenRefusal { error, error_description }) = serde_json::from_slice(response.body()) else {
        return OidcError::Exchange(format!("it answers {}", response.status()));
    };
    let is_about_client = error == "invalid_client" || error == "unauthorized_client";
    let reason = match error_description {
        Some(description) => format!("{error}: {description}"),
        None => error,
    };
    if is_about_client { OidcError::Client(reason) } else { OidcError::Code(reason) }
}
