use super::*;
use crate::fuzzing::rewrite_authorities;

/// Strings from RFC 7541, appendix C.4 and C.6, and their Huffman code.
const EXAMPLES: [(&str, &str); 7] = [
    ("www.example.com", "f1e3c2e5f23a6ba0ab90f4ff"),
    ("no-cache", "a8eb10649cbf"),
    ("custom-value", "25a849e95bb8e8b4bf"),
    ("302", "6402"),
    ("Mon, 21 Oct 2013 20:13:21 GMT", "d07abe941054d444a8200595040b8166e082a62d1bff"),
    ("https://www.example.com", "9d29ad171863c78f0b97c8e9ae82ae43d3"),
    (
        "foo=ASDJKHQKBZXOQWEOPIUAXQWEOIU; max-age=3600; version=1",
        "94e7821dd7f2e6c7b335dfdfcd5b3960d5af27087f3672c1ab270fb5291f9587316065c003ed4ee5b1063d5007",
    ),
];

/// Decodes a Huffman-coded string that consists of the replacement letters; `None` if it has others.
fn letters(text: &[u8]) -> Option<String> {
    let bits: Vec<u8> = text.iter().flat_map(|byte| (0..8).rev().map(move |bit| byte >> bit & 1)).collect();
    let mut at = 0;
    let mut read = String::new();
    'letters: while bits.len() - at >= SHORTEST_CODE {
        for (more, letter) in "abjX".chars().enumerate() {
            let code = bits.get(at..at + SHORTEST_CODE + more)?.iter().fold(0, |code, bit| code << 1 | bit);
            if code == LETTERS[more] {
                at = at + SHORTEST_CODE + more;
                read += &letter.to_string();
                continue 'letters;
            }
        }
        break;
    }
    (bits[at..].len() < 8 && bits[at..].iter().all(|bit| *bit == 1)).then_some(read)
}

#[test]
fn a_huffman_coded_string_is_replaced_by_letters_of_the_same_length() {
    for (text, coded) in EXAMPLES {
        let mut coded = hex::decode(coded).unwrap();
        assert_eq!(huffman_length(&coded), Some(text.len()), "{text}");
        let length = coded.len();
        replace_huffman(&mut coded).unwrap_or_else(|| panic!("{text} is not replaced"));
        assert_eq!((coded.len(), letters(&coded).unwrap().len()), (length, text.len()), "{text}");
    }
    assert_eq!(huffman_length(NAME_IN_HUFFMAN), Some(NAME.len()));
    assert_eq!(huffman_length(&[]), Some(0));
    for wrong in [&[0x00][..], &[0xff], &[0xff; 4], &[0x1f, 0xff]] {
        let mut text = wrong.to_vec();
        assert_eq!(replace_huffman(&mut text), None);
        assert_eq!(text, wrong, "an invalid string was changed");
    }
}

fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
}

/// Returns HTTP/2 test input that encodes the `:authority` header in every possible way, and the output expected after
/// that header is rewritten.
fn stream() -> (Vec<u8>, Vec<u8>) {
    let odd = b"#initially=[http://10.0.0.1:5001]";
    let plain = |value: &[u8]| [&[value.len() as u8], value].concat();
    let huffman = hex::decode(EXAMPLES[5].1).unwrap();
    let mut replaced = huffman.clone();
    replace_huffman(&mut replaced).unwrap();
    let coded = |value: &[u8]| [&[0x80 | value.len() as u8], value].concat();
    let whole = |authority: [Vec<u8>; 2]| {
        let [first, second] = authority;
        // A size update, `:method`, and a literal with its own name, before the field that matters.
        let before = [&[0x3f, 0xe1, 0x1f, 0x83, 0x00][..], &plain(b"x"), &plain(b":authority")].concat();
        let named = [&[0x10], &plain(NAME)[..], &first].concat();
        let in_huffman = [&[0x40], &coded(NAME_IN_HUFFMAN)[..], &second].concat();
        let padded = [&[3, 0, 0, 0, 0, 9, 0x41][..], &first, &[0x86, 1, 2, 3]].concat();
        [
            PREFACE,
            &frame(4, 0, &[0; 6]),
            &frame(HEADERS, 0x4, &[&before[..], &[0x41], &first, &[0x86]].concat()),
            // Bytes in a body that look like a header block must not be changed.
            &frame(0, 0, &frame(HEADERS, 0x4, &[&[0x41], &plain(odd)[..]].concat())),
            &frame(HEADERS, 0x4, &[&[0x83, 0x01][..], &second].concat()),
            &frame(HEADERS, 0x4, &named),
            &frame(HEADERS, 0x4, &in_huffman),
            &frame(HEADERS, PADDED | PRIORITY, &padded),
            // Malformed frames, passed on unchanged: truncated, with more padding than content, and empty.
            &frame(HEADERS, 0x4, &[0x41, 0x7f, b'#']),
            &frame(HEADERS, PADDED, &[9, 0x41, 1, b'#']),
            &frame(HEADERS, PADDED, &[]),
            &frame(HEADERS, 0x4, &[&[0x83, 0xbe], &[0x41][..], &first].concat()),
        ]
        .concat()
    };
    let letters = vec![b'a'; odd.len()];
    (whole([plain(odd), coded(&huffman)]), whole([plain(&letters), coded(&replaced)]))
}

/// Reads a stream that arrives in pieces of this size.
fn read(bytes: &[u8], size: usize) -> Vec<u8> {
    rewrite_authorities(bytes, size, 32)
}

#[test]
fn only_authorities_are_replaced_however_the_stream_is_split() {
    let (sent, arrives) = stream();
    assert_ne!(sent, arrives);
    for size in 1..=sent.len() {
        assert_eq!(read(&sent, size), arrives, "in pieces of {size} bytes");
    }
    // A stream that ends early is passed on completely.
    for end in 0..sent.len() {
        let read = read(&sent[..end], 7);
        assert_eq!(read.len(), end);
    }
}

#[test]
fn other_protocols_pass_unchanged() {
    for text in ["GET /health HTTP/1.1\r\nhost: x\r\n\r\n", "PRI * HTTP/1.1\r\n\r\n", "P", "\0\0\0"] {
        for size in [1, 5, 100] {
            assert_eq!(read(text.as_bytes(), size), text.as_bytes());
        }
    }
}

proptest::proptest! {
    /// For any input, the same number of bytes is passed on, and bytes outside header blocks are unchanged.
    #[test]
    fn any_bytes_pass(
        frames in proptest::collection::vec((0_u8..4, proptest::num::u8::ANY, proptest::collection::vec(proptest::num::u8::ANY, 0..60)), 0..20),
        size in 1_usize..40,
    ) {
        let mut sent = PREFACE.to_vec();
        for (kind, flags, payload) in &frames {
            sent.extend(frame(*kind, *flags, payload));
        }
        let arrived = read(&sent, size);
        proptest::prop_assert_eq!(arrived.len(), sent.len());
        let mut at = PREFACE.len();
        for (kind, _, payload) in &frames {
            let end = at + FRAME_HEAD + if *kind == HEADERS { 0 } else { payload.len() };
            proptest::prop_assert_eq!(&arrived[at..end], &sent[at..end]);
            at += FRAME_HEAD + payload.len();
        }
    }
}
