//! Makes text from users and guests safe to print.

pub use blixard_text::is_unprintable;

const TAB_WIDTH: usize = 8;

/// One line, with its control characters made visible, as by `cat -v`.
pub fn printable(line: &str) -> String {
    let (mut shown, mut last_tab_stop) = (String::with_capacity(line.len()), 0);
    for character in line.chars() {
        match character {
            '\t' => {
                let column = shown.get(last_tab_stop..).map_or(0, |since| since.chars().count());
                shown.extend(std::iter::repeat_n(' ', TAB_WIDTH - column % TAB_WIDTH));
                last_tab_stop = shown.len();
            }
            '\0'..='\x1f' | '\x7f' => shown.extend(['^', char::from(character as u8 ^ 0x40)]),
            _ if is_unprintable(character) => shown.push(char::REPLACEMENT_CHARACTER),
            _ => shown.push(character),
        }
    }
    shown
}

/// A line of a console's log without its colours, resets and cursor movements, which would bury the text.
pub fn without_formatting(line: &str) -> String {
    let last_version = line.trim_end_matches('\r').rsplit('\r').next().unwrap_or_default().replace("\x1bc", "");
    let mut parts = last_version.split("\x1b[");
    let first = parts.next();
    let rest = parts.map(|part| part.split_once(|c| matches!(c, '@'..='~')).map_or("", |(_, text)| text));
    first.into_iter().chain(rest).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controls_become_text() {
        assert_eq!(printable("\x1b]0;x\x07\r\x7f\u{9b}\u{202e}"), "^[]0;x^G^M^?\u{fffd}\u{fffd}");
        assert_eq!(printable("ä\tbc\td"), "ä       bc      d");
        assert_eq!(without_formatting("wait\r[\x1b[0;32m OK \x1b[0m] up\r"), "[ OK ] up");
    }
}
