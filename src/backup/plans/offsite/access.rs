//! The password and the credentials of a repository.

use super::restic::Restic;
use blixard_command::failure::Failure;
use blixard_text::BYTE_ORDER_MARK;
use blixard_text::env_file::{self, EnvFile};

/// The beginnings of the variables that `credentials=` may set. Others could run programs, as an AWS profile can, or
/// replace the repository or its password.
const CREDENTIAL_PREFIXES: &[&str] = &[
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_DEFAULT_REGION",
    "AWS_REGION",
    "AZURE_ACCOUNT_",
    "AZURE_CLIENT_",
    "AZURE_TENANT_ID",
    "AZURE_ENDPOINT_SUFFIX",
    "B2_ACCOUNT_",
    "GOOGLE_PROJECT_ID",
    "GOOGLE_APPLICATION_CREDENTIALS",
    "GOOGLE_ACCESS_TOKEN",
    "OS_",
    "ST_",
    "RESTIC_REST_",
    "RESTIC_AWS_ASSUME_ROLE_",
    "RESTIC_CACERT",
    "RESTIC_TLS_CLIENT_CERT",
    "RESTIC_COMPRESSION",
    "RESTIC_PACK_SIZE",
    "RESTIC_READ_CONCURRENCY",
    "RESTIC_KEY_HINT",
    "SSL_CERT_",
];

/// The errors do not quote the text.
pub(crate) fn parse_credentials(text: &str) -> Result<EnvFile, Failure> {
    let invalid = |reason: &str| Failure::Vm(format!("invalid credentials: {reason}"));
    // No credential ends with a space, and nobody would see it.
    let lines = Vec::from_iter(text.lines().map(str::trim_end));
    let file = env_file::parse(&lines.join("\n"), |_| None).map_err(|reason| invalid(&reason))?;
    if file.variables.keys().all(|name| CREDENTIAL_PREFIXES.iter().any(|prefix| name.starts_with(prefix))) {
        return Ok(file);
    }
    Err(invalid(&format!("each name must start with one of {}", CREDENTIAL_PREFIXES.join(", "))))
}

/// An older restic would ignore the variables, and report only that the server refuses it.
pub(super) fn check_version(restic: &Restic) -> Result<(), Failure> {
    if restic.variables.keys().any(|name| name.starts_with("RESTIC_REST_")) && !restic.is_at_least([0, 16, 1])? {
        return Err(Failure::Vm(
            "RESTIC_REST_USERNAME and RESTIC_REST_PASSWORD need restic 0.16.1; upgrade it".to_owned(),
        ));
    }
    Ok(())
}

/// As restic reads a password file.
pub(super) fn password_in(text: &str) -> &str {
    text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text).trim()
}

/// Older releases took a byte order mark for a part of the password. This opens a repository that has only such a key.
pub(super) fn with_older_password(restic: &Restic, text: &str) -> Option<Restic> {
    if text.trim() == password_in(text) {
        return None;
    }
    let refused = restic.run("cat", &["--no-lock", "config"]).err()?;
    let older = Restic { password: Some(text.trim().to_owned()), ..restic.clone() };
    refused.stderr().contains("wrong password").then_some(older)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_set_certificates_and_tuning_but_no_program_repository_or_password() {
        for name in ["RESTIC_CACERT", "RESTIC_TLS_CLIENT_CERT", "SSL_CERT_FILE", "RESTIC_PACK_SIZE", "ST_KEY"] {
            assert!(parse_credentials(&format!("{name}=x\n")).unwrap().variables.contains_key(name));
        }
        let programs = ["RESTIC_PASSWORD_COMMAND", "AWS_PROFILE", "AWS_CONFIG_FILE", "LD_PRELOAD", "PATH"];
        let redirections = ["RESTIC_REPOSITORY", "RESTIC_REPOSITORY_FILE", "RESTIC_PASSWORD", "RESTIC_PASSWORD_FILE"];
        for name in programs.iter().chain(&redirections) {
            assert!(parse_credentials(&format!("RESTIC_CACERT=x\n{name}=x\n")).is_err(), "{name}");
        }
    }
}
