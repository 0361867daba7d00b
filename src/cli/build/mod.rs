//! `blixard image build`: runs Buildah in the user's builder VM, and imports the result.

#[cfg(target_os = "linux")]
mod builder;
#[cfg(target_os = "linux")]
mod run;

use blixard_text::{Refusal, name};
use clap::Args;
use std::path::PathBuf;

#[derive(Debug, Clone, Args)]
pub struct Build {
    /// The name of the image. If it exists, it gets a new version, and its VMs keep theirs until 'blixard update'
    #[arg(value_parser = parse_name)]
    name: String,
    /// The build context, by default '.'; then attributes of your builder VM, such as memory=4G or egress=NAME
    #[arg(value_name = "DIR | BUILDER-SETTING")]
    operands: Vec<String>,
    /// The Dockerfile, or '-' for standard input; default: Dockerfile or Containerfile in the context
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Set an ARG; NAME alone takes the value that it has here. May be repeated
    #[arg(long, value_name = "NAME[=VALUE]")]
    build_arg: Vec<String>,
    /// Build only up to this stage
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,
    /// Run every step again
    #[arg(long)]
    no_cache: bool,
    /// Pull the base images again
    #[arg(long)]
    pull: bool,
    /// Offer one of your secrets to RUN --mount=type=secret,id=ID; by default the one named ID. May be repeated
    #[arg(long, value_name = "id=ID[,secret=NAME]", value_parser = parse_secret)]
    secret: Vec<SecretUse>,
    /// Log in to a registry with one of your secrets, which holds USER:PASSWORD. May be repeated
    #[arg(long, value_name = "REGISTRY=SECRET", value_parser = parse_login)]
    login: Vec<SecretUse>,
    /// The size of the cache volume, if this build creates it
    #[arg(long, value_name = "SIZE", default_value = "20G")]
    cache_size: String,
    /// Build even if the context is your home directory, or contains it
    #[arg(long)]
    allow_home: bool,
    /// For admins: replace another user's image, who can then read the result
    #[arg(long)]
    any_owner: bool,
    /// Further options of 'buildah build', such as --tls-verify=false
    #[arg(last = true, value_name = "BUILDAH-OPTION")]
    buildah_options: Vec<String>,
}

/// One of the user's secrets, and the id or the registry that it is for.
#[derive(Debug, Clone, PartialEq, Eq)]
struct SecretUse {
    purpose: String,
    secret: String,
}

fn parse_name(text: &str) -> Result<String, Refusal> {
    if text.contains([':', '/']) {
        let advice = "an image's name has no registry and no tag; the form is 'blixard image build NAME DIR'";
        return Err(Refusal::invalid(advice));
    }
    name::check(text).map(|()| text.to_owned())
}

fn parse_secret(text: &str) -> Result<SecretUse, Refusal> {
    let (id, rest) = text.split_once(',').unwrap_or((text, ""));
    let id = id.strip_prefix("id=").unwrap_or(id);
    let is_plain = !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    let secret = if rest.is_empty() { Some(id) } else { rest.strip_prefix("secret=") };
    match secret {
        Some(secret) if is_plain && name::check(secret).is_ok() => {
            Ok(SecretUse { purpose: id.to_owned(), secret: secret.to_owned() })
        }
        _ => Err(Refusal::invalid("store the value with 'blixard secret set NAME < FILE', and give id=ID,secret=NAME")),
    }
}

fn parse_login(text: &str) -> Result<SecretUse, Refusal> {
    let (registry, secret) = text.split_once('=').unwrap_or_default();
    // The builder puts it into JSON.
    let is_plain = registry.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-:/_".contains(&byte));
    if registry.is_empty() || !is_plain {
        return Err(Refusal::invalid("give a registry and the name of a secret, as in ghcr.io=my-login"));
    }
    Ok(SecretUse { purpose: registry.to_owned(), secret: name::of_secret(secret)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_named_by_its_id_unless_another_is_given() {
        let used = |purpose: &str, secret: &str| SecretUse { purpose: purpose.into(), secret: secret.into() };
        assert_eq!(parse_secret("npm").unwrap(), used("npm", "npm"));
        assert_eq!(parse_secret("id=npm").unwrap(), used("npm", "npm"));
        assert_eq!(parse_secret("id=NPM_RC,secret=npm").unwrap(), used("NPM_RC", "npm"));
        assert_eq!(parse_login("ghcr.io:443=login").unwrap(), used("ghcr.io:443", "login"));
        for text in ["id=npm,src=.npmrc", "id=NPM_RC", "id=a b,secret=npm", ""] {
            assert!(parse_secret(text).unwrap_err().message.contains("blixard secret set"), "{text}");
        }
        for text in ["ghcr.io", "a\"b=login", "ghcr.io=ann:sesame"] {
            assert!(!parse_login(text).unwrap_err().message.contains("sesame"), "{text}");
        }
    }
}
