//! OpenSSH public keys, as lines of an authorized_keys file: `[OPTIONS] TYPE BASE64 [COMMENT]`.
//!
//! Messages never repeat key material, because it may be a private key.

use super::BYTE_ORDER_MARK;
use super::Refusal;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// The longest line that sshd(8) promises to read, in bytes.
pub const KEY_BYTES_MAX: usize = 8_192;
/// See [`is_plain`].
const PLAIN_BYTES_MAX: usize = 4_096;

/// Text that marks another format, and what to do with such a file. The first match wins.
const OTHER_FORMATS: &[(&str, &str, &str)] = &[
    ("PuTTY-User-Key-File", "a private key of PuTTY", "puttygen FILE -L"),
    ("-cert-v01@openssh.com ", "an SSH certificate, not a key", "ssh-keygen -y -f PRIVATE-KEY"),
    ("BEGIN PGP ", "a PGP key", "gpg --export-ssh-key ID"),
    ("PRIVATE KEY", "a private key", "ssh-keygen -y -f FILE"),
    ("BEGIN RSA PUBLIC KEY", "a PKCS #1 key", "ssh-keygen -i -m PEM -f FILE"),
    ("BEGIN PUBLIC KEY", "a PEM key", "ssh-keygen -i -m PKCS8 -f FILE"),
    (
        "BEGIN CERTIFICATE",
        "an X.509 certificate",
        "openssl x509 -in FILE -pubkey -noout | ssh-keygen -im PKCS8 -f /dev/stdin",
    ),
];

/// sshd ignores a line with any other option. Each can also follow `no-`.
const FLAGS: &[&str] =
    &["agent-forwarding", "port-forwarding", "pty", "touch-required", "user-rc", "verify-required", "x11-forwarding"];
/// These take a value in double quotes.
const SETTINGS: &[&str] =
    &["command", "environment", "expiry-time", "from", "permitlisten", "permitopen", "principals", "tunnel"];

/// The keys in a file. The format of RFC 4716, which PuTTY saves, is converted, and so is bare base64.
///
/// # Errors
/// EINVAL if there is no key, or if one fails [`check`].
pub fn parse_file(text: &str) -> Result<Vec<String>, Refusal> {
    let joined = text.trim_start_matches(BYTE_ORDER_MARK).replace("\r\n", "\n");
    let mut lines = joined.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let mut keys = Vec::new();
    while let Some(line) = lines.next() {
        let line = match line {
            "---- BEGIN SSH2 PUBLIC KEY ----" => {
                let block: Vec<&str> = lines.by_ref().take_while(|line| !line.starts_with("----")).collect();
                block.join("\n").replace("\\\n", "").lines().filter(|line| !line.contains(':')).collect()
            }
            line => line.to_owned(),
        };
        let key = key_type(&line).map(|kind| format!("{kind} {line}")).unwrap_or(line);
        // sshd takes these names for an RSA key, but cloud-init drops the line.
        let key = key.replace("rsa-sha2-256 AAAA", "ssh-rsa AAAA").replace("rsa-sha2-512 AAAA", "ssh-rsa AAAA");
        check(&key)?;
        keys.push(key);
    }
    // An empty value comes from `ssh-key="$(cat FILE)"` with a missing file, and would lock the user out.
    if keys.is_empty() { check("").map(|()| keys) } else { Ok(keys) }
}

/// Checks that sshd would accept the line, and that the key in it is complete. Fails with EINVAL.
pub fn check(line: &str) -> Result<(), Refusal> {
    let Err(reason) = check_line(line) else { return Ok(()) };
    Err(Refusal::invalid(match OTHER_FORMATS.iter().find(|(mark, ..)| line.contains(mark)) {
        Some((_, name, command)) => format!("invalid SSH key: this is {name}; give the output of '{command}'"),
        None => format!("invalid SSH key: {reason}; give the contents of a file like ~/.ssh/id_ed25519.pub"),
    }))
}

/// Whether a valid line has the only form that older releases accept.
pub fn is_plain(line: &str) -> bool {
    let is_plain = line.len() <= PLAIN_BYTES_MAX && !line.contains('\t');
    is_plain && check_key(line).is_ok() || check_line(line).is_err()
}

/// The Base64 word of a valid line, which identifies the key.
pub fn blob(line: &str) -> Option<&str> {
    line.split_whitespace().find(|word| key_type(word).is_some())
}

pub fn has_options(line: &str) -> bool {
    check_key(line).is_err()
}

fn check_line(line: &str) -> Result<(), String> {
    if line.len() > KEY_BYTES_MAX
        || line.contains(|c: char| c.is_control() && c != '\t')
        || line.contains("PRIVATE KEY")
    {
        return Err(format!("a key is one line of at most {KEY_BYTES_MAX} bytes"));
    }
    check_key(line)
        .or_else(|reason| match after_options(line) {
            Some(key) => check_key(key),
            None if line.split_whitespace().skip(2).any(|word| key_type(word).is_some()) => {
                Err("sshd does not accept the text before the key; options look like from=\"10.0.0.0/8\",no-pty")
            }
            None => Err(reason),
        })
        .map_err(str::to_owned)
}

fn check_key(key: &str) -> Result<(), &'static str> {
    let mut words = key.split_whitespace();
    let (kind, encoded) =
        words.next().zip(words.next()).ok_or("expected a type and a key, as in 'ssh-ed25519 AAAA...'")?;
    STANDARD.decode(encoded).map_err(|_| "the key is not complete base64")?;
    let inner = key_type(encoded).ok_or("the key is truncated")?;
    if inner == kind { Ok(()) } else { Err("the key is not of the type that precedes it") }
}

/// None if the options are malformed.
fn after_options(mut line: &str) -> Option<&str> {
    loop {
        let (name, mut rest) = line.split_at_checked(line.find(['=', ',', ' ', '\t'])?)?;
        let name = name.to_ascii_lowercase();
        if SETTINGS.contains(&name.as_str()) {
            let value = rest.strip_prefix("=\"")?;
            rest = value.get(value.replace("\\\"", "..").find('"')? + 1..)?;
        } else if !FLAGS.contains(&name.strip_prefix("no-").unwrap_or(&name))
            && !["", "restrict", "cert-authority"].contains(&name.as_str())
        {
            return None;
        }
        let Some(next) = rest.strip_prefix(',') else { return rest.strip_prefix([' ', '\t']) };
        line = next;
    }
}

/// The type that a complete key in base64 names.
fn key_type(encoded: &str) -> Option<String> {
    let blob = STANDARD.decode(encoded).ok()?;
    let [kind, _, ..] = *fields(&blob)? else { return None };
    String::from_utf8(kind.to_vec()).ok()
}

/// Splits a key into its length-prefixed fields (RFC 4253, section 6.6).
fn fields(mut blob: &[u8]) -> Option<Vec<&[u8]>> {
    let mut fields = Vec::new();
    while !blob.is_empty() {
        let (length, rest) = blob.split_first_chunk::<4>()?;
        let (field, rest) = rest.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)?;
        fields.push(field);
        blob = rest;
    }
    Some(fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f";

    #[test]
    fn public_keys_are_accepted_with_or_without_a_comment() {
        check(KEY).unwrap();
        check(&format!("{KEY} ann's laptop")).unwrap();
    }

    #[test]
    fn options_are_kept_and_other_forms_are_converted() {
        for options in [r#"from="10.0.0.0/8",no-pty "#, r#"command="echo \"a, b\"",No-X11-Forwarding "#, "restrict\t"] {
            let line = format!("{options}{KEY} ann");
            assert!(!is_plain(&line));
            assert_eq!(parse_file(&format!("\u{feff}# keys\r\n {line}\r\n")).unwrap(), [line]);
        }
        let (start, end) = KEY["ssh-ed25519 ".len()..].split_at(30);
        let block =
            format!("---- BEGIN SSH2 PUBLIC KEY ----\nComment: a\\\nb\n{start}\n{end}\n---- END SSH2 PUBLIC KEY ----");
        assert_eq!(parse_file(&format!("{block}\n{start}{end}")).unwrap(), [KEY, KEY]);
    }

    #[test]
    fn malformed_keys_name_the_cause() {
        for (text, cause) in [
            (&KEY[..KEY.len() - 4], "truncated"),
            (&KEY[..KEY.len() - 1], "base64"),
            (&KEY.replace("ssh-ed25519", "ssh-rsa"), "not of the type"),
            ("-----BEGIN OPENSSH PRIVATE KEY-----", "private key"),
            ("-----BEGIN PUBLIC KEY-----", "ssh-keygen -i -m PKCS8"),
            ("PuTTY-User-Key-File-3: ssh-ed25519", "puttygen"),
            (&format!("from=10.0.0.0/8 {KEY}"), "options look like"),
            (&format!("example.org {KEY}"), "options look like"),
            ("~/.ssh/id_ed25519.pub", "expected a type and a key"),
            (&format!("{KEY}\n{KEY}"), "one line"),
        ] {
            let message = check(text).unwrap_err().message;
            assert!(message.contains(cause), "{message}");
        }
    }
}
