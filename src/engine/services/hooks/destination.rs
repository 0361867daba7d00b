//! The rule for where a hook may send: public addresses only, unless an admin has set `allow-private=yes`.

use super::error::UrlError;
use blixard_engine_state::hook::MAILTO;
use blixard_text::Refusal;
use blixard_util::address::is_public;
use reqwest::Url;
use std::net::IpAddr;

pub(super) fn check_public(address: IpAddr) -> Result<(), UrlError> {
    if is_public(address) {
        return Ok(());
    }
    Err(UrlError::NotPublic(address))
}

/// Parses the URL of a hook. A literal address is checked here, because it never reaches the resolver.
pub(super) fn parse_url(text: &str, allow_private: bool) -> Result<Url, UrlError> {
    let url = Url::parse(text).map_err(UrlError::Syntax)?;
    let host = url.host_str().filter(|_| ["http", "https"].contains(&url.scheme())).ok_or(UrlError::NotHttp)?;
    // The parser would silently remove or encode them.
    if text.contains(char::is_whitespace) {
        return Err(UrlError::WhiteSpace);
    }
    if url.port() == Some(0) {
        return Err(UrlError::PortZero);
    }
    if !allow_private && let Ok(address) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
        check_public(address)?;
    }
    Ok(url)
}

/// Checks the URL of a hook as far as that is possible without resolving its host.
///
/// # Errors
/// EINVAL with the reason.
pub fn check_hook_url(text: &str, allow_private: bool) -> Result<(), Refusal> {
    let checked = match text.strip_prefix(MAILTO) {
        Some(recipients) => super::mail::check_recipients(recipients),
        None => parse_url(text, allow_private).map(drop),
    };
    checked.map_err(|reason| Refusal::invalid(format!("invalid url=: {reason}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_globally_reachable_addresses_are_public() {
        let private = "0.0.0.0 0.1.2.3 10.0.0.1 100.64.0.0 100.127.255.255 127.0.0.1 127.255.0.1 168.63.129.16 \
                       169.254.169.254 172.16.0.0 172.31.255.255 192.0.0.192 192.168.1.1 198.19.0.1 224.0.0.1 \
                       255.255.255.255 :: ::1 ::127.0.0.1 ::ffff:127.0.0.1 ::ffff:10.0.0.1 64:ff9b::a00:1 64:ff9b:1::1 \
                       2002:7f00:1:: 2001::1 2001:db8::1 fc00::1 fd00:ec2::254 fe80::1 fec0::1 ff02::1";
        let public = "1.1.1.1 9.255.255.255 11.0.0.0 100.63.255.255 100.128.0.0 168.63.129.17 172.15.255.255 \
                      172.32.0.0 223.255.255.255 ::ffff:1.1.1.1 64:ff9b::101:101 2002:101:101:: 2001:4860::1 2606::1";
        for (addresses, is_public) in [(private, false), (public, true)] {
            for address in addresses.split(' ') {
                assert_eq!(check_public(address.parse().unwrap()).is_ok(), is_public, "{address}");
            }
        }
    }

    #[test]
    fn a_private_literal_is_recognised_in_any_spelling() {
        for host in ["127.0.0.1", "127.1", "2130706433", "0x7f.0.0.1", "0177.0.0.1", "[::ffff:7f00:1]", "a@10.0.0.1"] {
            let url = format!("http://{host}/hook");
            assert!(parse_url(&url, false).unwrap_err().to_string().contains("allow-private=yes"), "{url}");
            parse_url(&url, true).unwrap();
        }
    }

    #[test]
    fn a_url_needs_http_and_a_host() {
        for url in ["", "chat.example/hook", "ftp://chat.example", "file:///x", "http://", "http://a:0", "http://a/b c"]
        {
            parse_url(url, true).unwrap_err();
        }
        parse_url("https://user:token@chat.example:8443/hook?key=1", false).unwrap();
    }
}
