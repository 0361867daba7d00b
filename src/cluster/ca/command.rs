//! `blixard ca`: issues, lists and revokes certificates.

use super::files::IssuedCert;
use super::{Authority, CaError, DAYS_MAX, NamedNode, SERIAL_BYTES, Subject, USER_CERT_DAYS};
use blixard_ninep::tls::cert_info::CertPurpose;
use blixard_text::attrs::{quote, shown};
use blixard_text::{columns::Table, name};
use blixard_util::clock::system_millis;
use serde_json::json;
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The shortest serial number that counts as complete. A certificate drops leading zero bytes, and earlier releases
/// issued serial numbers that start with them.
const SERIAL_BYTES_MIN: usize = 13;

/// Issues an identity for a user, or with `node` for the node of that number. Returns the text to print.
pub fn issue(
    data_dir: &Path,
    name: &str,
    node: Option<u64>,
    hosts: &[String],
    days: Option<u64>,
    out: Option<PathBuf>,
) -> Result<String, CaError> {
    let authority = Authority::load(data_dir)?;
    let subject = node.map_or(Subject::User(name), |number| Subject::Node(NamedNode { name, number }));
    let days = days.unwrap_or(if node.is_some() { DAYS_MAX } else { USER_CERT_DAYS });
    let identity = authority.issue(subject, hosts, days)?;
    write_identity(out.unwrap_or_else(|| PathBuf::from(format!("{name}.pem"))), &identity)
}

/// A certificate's start is rounded down to a second. One that is issued in the same second as a revocation of all, or
/// as the deletion of an earlier user with that name, would count as older than that.
pub fn await_next_second() {
    let into_second_ms = system_millis().map_or(0, |now_ms| now_ms % 1000);
    std::thread::sleep(Duration::from_millis(1000 - into_second_ms));
}

/// The line to write to `users/NAME/ctl` to revoke one certificate.
pub fn revoke_command(data_dir: &Path, user: &str, serial: &str) -> Result<String, CaError> {
    name::check(user).map_err(CaError::Name)?;
    let issued = match Authority::dir(data_dir).issued() {
        // Another voter may have issued it, or this node may not be a voter.
        Err(CaError::Missing(_)) => Vec::new(),
        issued => issued?,
    };
    let serial = expand_serial(&serial.to_lowercase(), user, &issued)?;
    Ok(format!("revoke cert={}\n", quote(&serial)))
}

/// Expands a unique prefix of one of the user's serial numbers. An unknown serial number is accepted if it is complete.
fn expand_serial(given: &str, user: &str, issued: &[IssuedCert]) -> Result<String, CaError> {
    let has_prefix = |issued: &&IssuedCert| !given.is_empty() && issued.serial.starts_with(given);
    match issued.iter().filter(has_prefix).collect::<Vec<_>>().as_slice() {
        [one] if one.name == user && one.purpose == CertPurpose::User.to_string() => Ok(one.serial.clone()),
        [] if is_complete_serial(given) => Ok(given.to_owned()),
        _ => Err(CaError::Serial { serial: shown(given), user: user.to_owned() }),
    }
}

fn is_complete_serial(text: &str) -> bool {
    text.len().is_multiple_of(2)
        && (SERIAL_BYTES_MIN..=SERIAL_BYTES).contains(&(text.len() / 2))
        && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

pub fn list(data_dir: &Path) -> Result<String, CaError> {
    let mut table = Table::new(&["serial", "for", "name", "issued", "expires"]);
    for IssuedCert { serial, purpose, name, issued, expires, .. } in Authority::dir(data_dir).issued()? {
        table.row([serial, purpose, name, issued, expires]);
    }
    Ok(table.print())
}

pub fn list_as_json(data_dir: &Path) -> Result<String, CaError> {
    let object = |IssuedCert { serial, purpose, name, issued, expires, .. }: IssuedCert| {
        json!({ "serial": serial, "for": purpose, "name": name, "issued": issued, "expires": expires }).to_string()
    };
    let lines: Vec<String> = Authority::dir(data_dir).issued()?.into_iter().map(object).collect();
    Ok(format!("[{}]\n", lines.join(",\n")))
}

/// Writes an identity to a new file, or returns it if `path` is `-`. The result is the text to print.
fn write_identity(path: PathBuf, identity: &str) -> Result<String, CaError> {
    if path == Path::new("-") {
        return Ok(identity.to_owned());
    }
    let written = || {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
        file.write_all(identity.as_bytes())?;
        file.sync_all()
    };
    written().map_err(|source| CaError::Io { path: path.clone(), source })?;
    Ok(format!("wrote the identity {}\n", path.display()))
}

#[cfg(test)]
mod tests {
    use super::super::{CertInfo, full_length_serial, leaf_params};
    use super::*;
    use rcgen::{KeyPair, SerialNumber};

    fn printed(serial: SerialNumber) -> String {
        let mut params = leaf_params(Subject::User("ann"), &[], 1).unwrap();
        params.serial_number = Some(serial);
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        CertInfo::from_der(certificate.der()).unwrap().serial
    }

    #[test]
    fn a_short_serial_from_another_voter_can_be_revoked() {
        for zeros in 0..=3 {
            let mut random = [0xab; SERIAL_BYTES];
            random[..zeros].fill(0);
            let serial = printed(SerialNumber::from_slice(&random));
            assert_eq!(serial.len(), 32 - 2 * zeros);
            assert_eq!(expand_serial(&serial, "ann", &[]).unwrap(), serial);
            assert_eq!(printed(full_length_serial(random)).len(), 32);
        }
        for digits in [0, 8, 24, 31, 34] {
            assert!(expand_serial(&"a".repeat(digits), "ann", &[]).is_err(), "{digits}");
        }
    }
}
