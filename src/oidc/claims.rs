//! What the provider says about a person.

use blixard_text::name::{self, NAME_BYTES_MAX};
use openidconnect::core::{CoreGenderClaim, CoreJweContentEncryptionAlgorithm, CoreJwsSigningAlgorithm};
use openidconnect::{AdditionalClaims, IdTokenClaims, UserInfoClaims};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub(super) type IdToken =
    openidconnect::IdToken<OtherClaims, CoreGenderClaim, CoreJweContentEncryptionAlgorithm, CoreJwsSigningAlgorithm>;
pub(super) type Claims = IdTokenClaims<OtherClaims, CoreGenderClaim>;
pub(super) type UserInfo = UserInfoClaims<OtherClaims, CoreGenderClaim>;

#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct OtherClaims(Map<String, Value>);

impl AdditionalClaims for OtherClaims {}

#[derive(Debug)]
pub struct Account {
    pub issuer: String,
    pub subject: String,
    /// A proposal for the name of a new user. It proves nothing.
    pub name: Option<String>,
    /// `None` if the claim is missing.
    pub groups: Option<Vec<String>>,
}

impl Account {
    pub(super) fn new(issuer: &str, subject: &str) -> Account {
        Account { issuer: issuer.to_owned(), subject: subject.to_owned(), name: None, groups: None }
    }

    /// Fills in what is still missing.
    pub(super) fn complete(&mut self, claims: &impl Serialize, groups_claim: &str) {
        let claims = serde_json::to_value(claims).unwrap_or_default();
        if self.name.is_none() {
            let given = ["preferred_username", "email"].iter().filter_map(|key| claims.get(key)?.as_str());
            self.name = given.map(user_name).find(|name| name::check(name).is_ok());
        }
        if self.groups.is_none() {
            self.groups = groups(&claims, groups_claim);
        }
    }
}

fn user_name(claim: &str) -> String {
    let local_part = claim.split('@').next().unwrap_or(claim).to_ascii_lowercase();
    let name = local_part.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-");
    name.trim_matches(['-', '.']).chars().take(NAME_BYTES_MAX).collect()
}

fn groups(claims: &Value, name: &str) -> Option<Vec<String>> {
    // The name of a claim may itself have dots, as a URL does.
    let nested = name.split('.').try_fold(claims, Value::get);
    match claims.get(name).or(nested)? {
        Value::String(group) => Some(vec![group.clone()]),
        Value::Array(groups) => Some(groups.iter().filter_map(Value::as_str).map(str::to_owned).collect()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_groups_are_read_in_their_usual_forms() {
        assert_eq!(["Ann.Lee@example.org", "_a b_", "李"].map(user_name), ["ann.lee", "a-b", ""]);
        let claims = serde_json::json!({"one": "a", "realm": {"roles": ["a"]}, "https://x.example/g": ["a", 1]});
        for name in ["one", "realm.roles", "https://x.example/g"] {
            assert_eq!(groups(&claims, name).unwrap(), ["a"]);
        }
        assert_eq!(groups(&claims, "realm"), None);
    }
}
