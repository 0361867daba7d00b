//! Finds and fills a secret's place in a URL. Pure.

use blixard_text::url_place::UrlPlace;
use hyper::Uri;
use hyper::http::uri::PathAndQuery;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode, percent_encode};

/// All but the unreserved characters of RFC 3986.
const ESCAPED_IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
/// Telegram's tokens have a colon, which is an ordinary character of a path.
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED_IN_QUERY.remove(b':');

/// The path and the query.
pub(super) fn target(uri: &Uri) -> &str {
    uri.path_and_query().map_or("", PathAndQuery::as_str)
}

/// The placeholder's offset in the [`target`], if it fills the place.
pub(super) fn find(uri: &Uri, place: &UrlPlace, placeholder: &str) -> Option<usize> {
    match place {
        UrlPlace::Path(prefix) => {
            let rest = uri.path().strip_prefix(prefix.as_str())?.strip_prefix(placeholder)?;
            let ends_segment = rest.is_empty() || rest.starts_with('/');
            // A server would route `/botKEY/../other` to another handler, and show that the whole path.
            let leaves_prefix = decode(rest.as_bytes()).windows(2).any(|pair| pair == b"..");
            (ends_segment && !leaves_prefix).then_some(prefix.len())
        }
        UrlPlace::Query(name) => {
            let query = uri.query()?;
            // Some servers join the values of a repeated parameter, and quote the result in their error.
            if query.split(['&', ';']).filter(|parameter| has_name(parameter, name)).count() != 1 {
                return None;
            }
            let wanted = format!("{name}={placeholder}");
            let mut offset = target(uri).len() - query.len();
            for parameter in query.split('&') {
                if parameter == wanted {
                    return Some(offset + name.len() + 1);
                }
                offset += parameter.len() + 1;
            }
            None
        }
    }
}

fn has_name(parameter: &str, name: &str) -> bool {
    let own = parameter.split_once('=').map_or(parameter, |(own, _)| own);
    decode(own.as_bytes()).eq_ignore_ascii_case(name.as_bytes())
}

/// None if the placeholder is not in the place, or the result is too long.
pub(super) fn replace(uri: &Uri, place: &UrlPlace, placeholder: &str, encoded: &str) -> Option<Uri> {
    let (before, rest) = target(uri).split_at_checked(find(uri, place, placeholder)?)?;
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some([before, encoded, rest.strip_prefix(placeholder)?].concat().parse().ok()?);
    Uri::from_parts(parts).ok()
}

/// Percent-encodes a value, so that it cannot reach beyond its place.
pub(super) fn encode(value: &[u8], place: &UrlPlace) -> String {
    percent_encode(value, if place.path().is_some() { ESCAPED_IN_PATH } else { ESCAPED_IN_QUERY }).to_string()
}

/// Removes one level of percent-encoding. A malformed escape stays.
pub(super) fn decode(text: &[u8]) -> Vec<u8> {
    percent_decode(text).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn filled(url: &str, place: &UrlPlace, value: &str) -> Option<String> {
        replace(&url.parse().unwrap(), place, "KEY", &encode(value.as_bytes(), place)).map(|uri| uri.to_string())
    }

    #[test]
    fn only_the_whole_value_of_the_named_parameter_is_replaced() {
        let place = UrlPlace::Query("key".to_owned());
        assert_eq!(filled("/KEY?q=KEY&key=KEY&r", &place, "a&b=:").unwrap(), "/KEY?q=KEY&key=a%26b%3D%3A&r");
        assert_eq!(filled("https://a.example/?key=KEY", &place, "v").unwrap(), "https://a.example/?key=v");
        let elsewhere = "/key=KEY /?q=KEY /?monkey=KEY /?q=key=KEY /?q=?key=KEY /?q=1;key=KEY /?q=%26key=KEY \
                         /?key=KEYx /?key=xKEY /?key=KEY&key=KEY /?key=1&key=KEY /?%4bey=1&key=KEY \
                         /?q=1;key=1&key=KEY /?KEY *";
        for url in elsewhere.split(' ') {
            assert_eq!(filled(url, &place, "v"), None, "{url}");
        }
    }

    #[test]
    fn only_the_segment_after_the_named_prefix_is_replaced() {
        let place = UrlPlace::Path("/bot".to_owned());
        assert_eq!(filled("/botKEY/KEY?q=KEY", &place, "1:a/b?").unwrap(), "/bot1:a%2Fb%3F/KEY?q=KEY");
        assert_eq!(filled("/botKEY", &place, "v").unwrap(), "/botv");
        let elsewhere =
            "/KEY /x/botKEY //botKEY /bot/KEY /botxKEY /botKEYx /?/botKEY /botKEY/../echo /botKEY/%2e%2E/echo";
        for url in elsewhere.split(' ') {
            assert_eq!(filled(url, &place, "v"), None, "{url}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5_000))]
        #[test]
        fn fuzzed_urls_get_a_value_only_as_the_named_parameter(
            url in "/(KEY|key=KEY|key|[?&=;/%]){0,8}", value in "\\PC{1,9}",
        ) {
            if let Some(filled) = filled(&url, &UrlPlace::Query("key".to_owned()), &value) {
                let [old, new] = [&url, &filled].map(|url| url.split_once('?').unwrap());
                prop_assert_eq!((old.0, old.1.split('&').count()), (new.0, new.1.split('&').count()));
                for (old, new) in old.1.split('&').zip(new.1.split('&')).filter(|(old, new)| old != new) {
                    prop_assert_eq!((old, decode(new.as_bytes())), ("key=KEY", format!("key={value}").into_bytes()));
                }
            }
        }
    }
}
