//! Decodes HPACK's Huffman code (RFC 7541, appendix B), which h2 keeps private.

/// The symbols in the order of their codes, with the codes' length in bits. The code is canonical, so that defines it.
const SYMBOLS: &[(u32, &[u8])] = &[
    (5, b"012aceiost"),
    (6, b" %-./3456789=A_bdfghlmnpru"),
    (7, b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz"),
    (8, b"&*,;XZ"),
    (10, b"!\"()?"),
    (11, b"'+|"),
    (12, b"#>"),
    (13, b"\x00$@[]~"),
    (14, b"^}"),
    (15, b"<`{"),
    (19, b"\\\xc3\xd0"),
    (20, b"\x80\x82\x83\xa2\xb8\xc2\xe0\xe2"),
    (21, b"\x99\xa1\xa7\xac\xb0\xb1\xb3\xd1\xd8\xd9\xe3\xe5\xe6"),
    (22, b"\x81\x84\x85\x86\x88\x92\x9a\x9c\xa0\xa3\xa4\xa9\xaa\xad\xb2\xb5\xb9\xba\xbb\xbd\xbe\xc4\xc6\xe4\xe8\xe9"),
    (23, b"\x01\x87\x89\x8a\x8b\x8c\x8d\x8f\x93\x95\x96\x97\x98\x9b\x9d"),
    (23, b"\x9e\xa5\xa6\xa8\xae\xaf\xb4\xb6\xb7\xbc\xbf\xc5\xe7\xef"),
    (24, b"\x09\x8e\x90\x91\x94\x9f\xab\xce\xd7\xe1\xec\xed"),
    (25, b"\xc7\xcf\xea\xeb"),
    (26, b"\xc0\xc1\xc8\xc9\xca\xcd\xd2\xd5\xda\xdb\xee\xf0\xf2\xf3\xff"),
    (27, b"\xcb\xcc\xd3\xd4\xd6\xdd\xde\xdf\xf1\xf4\xf5\xf6\xf7\xf8\xfa\xfb\xfc\xfd\xfe"),
    (28, b"\x02\x03\x04\x05\x06\x07\x08\x0b\x0c\x0e\x0f\x10\x11\x12\x13"),
    (28, b"\x14\x15\x17\x18\x19\x1a\x1b\x1c\x1d\x1e\x1f\x7f\xdc\xf9"),
    (30, b"\x0a\x0d\x16"),
];

/// None for invalid input.
pub(super) fn decode(input: &[u8]) -> Option<Vec<u8>> {
    let mut output = Vec::with_capacity(2 * input.len());
    let mut input = input.iter();
    // The unread bits are the highest ones.
    let (mut bits, mut count) = (0_u64, 0);
    loop {
        while count <= u64::BITS - 8
            && let Some(byte) = input.next()
        {
            count += 8;
            bits |= u64::from(*byte) << (u64::BITS - count);
        }
        let is_padding = count < 8 && bits.leading_ones() == count;
        if is_padding {
            return Some(output);
        }
        let (symbol, length) = first_symbol(bits)?;
        output.push(symbol);
        count = count.checked_sub(length)?;
        bits <<= length;
    }
}

fn first_symbol(bits: u64) -> Option<(u8, u32)> {
    // The first code of the current row, in the highest bits.
    let mut first_code = 0;
    for &(length, symbols) in SYMBOLS {
        let unused_bits = u64::BITS - length;
        let position = usize::try_from((bits - first_code) >> unused_bits).ok()?;
        if let Some(symbol) = symbols.get(position) {
            return Some((*symbol, length));
        }
        first_code += (symbols.len() as u64) << unused_bits;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_code_is_complete() {
        let mut all = Vec::from_iter(SYMBOLS.iter().flat_map(|(_, symbols)| symbols.iter().copied()));
        all.sort_unstable();
        assert!(all.into_iter().eq(0..=u8::MAX));
        // The one code that is left ends a string.
        let used: usize = SYMBOLS.iter().map(|(length, symbols)| symbols.len() << (30 - length)).sum();
        assert_eq!(used, (1 << 30) - 1);
    }

    #[test]
    fn strings_are_decoded_and_bad_padding_is_refused() {
        assert_eq!(decode(b"\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff").unwrap(), b"www.example.com");
        let json = b"\x63\xfc\xed\x07\xff\xef\xe4\x7f\xcd\xcf\xe7\xff\xf8\xff\xff\xbb\xff\xff\xf7\x7f\x3f\xfe\xff";
        assert_eq!(decode(json).unwrap(), b"/?q={\"a\":\"\xc3\xa9\xff\"}");
        for input in [&b"\xff"[..], b"\x00", b"\xff\xff\xff\xff"] {
            assert_eq!(decode(input), None);
        }
    }
}
