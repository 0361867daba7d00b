//! Decodes the terminal's input into keys. crossterm's reader cannot share standard input with an attached console.

const ESCAPE: u8 = 0x1b;
/// No key has a longer sequence.
const SEQUENCE_BYTES_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Key {
    Char(char),
    /// Pasted text is never a command.
    Pasted(char),
    Ctrl(char),
    Enter,
    Escape,
    Backspace,
    Tab,
    BackTab,
    Up,
    Down,
    Left,
    Right,
    PageUp,
    PageDown,
    Home,
    End,
}

#[derive(Default)]
pub struct Decoder {
    /// The start of an escape sequence or of a multi-byte character.
    pending: Vec<u8>,
    is_pasting: bool,
}

impl Decoder {
    /// The keys in one read. Unknown sequences are dropped.
    pub fn decode(&mut self, input: &[u8]) -> Vec<Key> {
        let mut keys = Vec::new();
        for (index, byte) in input.iter().copied().enumerate() {
            if byte.is_ascii_control() || self.pending.len() >= SEQUENCE_BYTES_MAX {
                self.pending.clear();
            }
            // A terminal sends a key's sequence in one piece.
            if byte == ESCAPE && !self.is_pasting && !matches!(input.get(index + 1), Some(b'[' | b'O')) {
                keys.push(Key::Escape);
                continue;
            }
            match self.push(byte) {
                Some(Key::Char(character)) if self.is_pasting => keys.push(Key::Pasted(character)),
                Some(key) if !self.is_pasting || key == Key::Ctrl('c') => keys.push(key),
                _ => {}
            }
        }
        keys
    }

    fn push(&mut self, byte: u8) -> Option<Key> {
        self.pending.push(byte);
        let key = match self.pending.as_slice() {
            [ESCAPE] | [ESCAPE, b'[' | b'O'] | [ESCAPE, b'[', .., b' '..=b'?'] => return None,
            [ESCAPE, b'[', b'2', b'0', edge @ (b'0' | b'1'), b'~'] => {
                self.is_pasting = *edge == b'0';
                None
            }
            [ESCAPE, _, sequence @ ..] => special_key(sequence),
            [b'\r' | b'\n'] => Some(Key::Enter),
            [b'\t'] => Some(Key::Tab),
            [0x08 | 0x7f] => Some(Key::Backspace),
            [control @ 0..=0x1f] => Some(Key::Ctrl(char::from(control | 0x60))),
            bytes => match str::from_utf8(bytes) {
                Err(error) if error.error_len().is_none() => return None,
                text => text.ok().and_then(|text| text.chars().next()).map(Key::Char),
            },
        };
        self.pending.clear();
        key
    }
}

fn special_key(sequence: &[u8]) -> Option<Key> {
    Some(match sequence {
        b"A" => Key::Up,
        b"B" => Key::Down,
        b"C" => Key::Right,
        b"D" => Key::Left,
        b"Z" => Key::BackTab,
        b"5~" => Key::PageUp,
        b"6~" => Key::PageDown,
        b"H" | b"1~" | b"7~" => Key::Home,
        b"F" | b"4~" | b"8~" => Key::End,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::{Decoder, Key};

    #[test]
    fn sequences_may_span_reads() {
        let mut decoder = Decoder::default();
        assert_eq!(decoder.decode(b"\x1bOA\x1b[?1;2c\x1a\x1b[6"), [Key::Up, Key::Ctrl('z')]);
        assert_eq!(decoder.decode(b"~\xff\xc3"), [Key::PageDown]);
        assert_eq!(decoder.decode(b"\xa4\x1b"), [Key::Char('ä'), Key::Escape]);
        assert_eq!(decoder.decode(b"\x1b[200~y\r\x1b"), [Key::Pasted('y')]);
        assert_eq!(decoder.decode(b"[201~y"), [Key::Char('y')]);
    }
}
