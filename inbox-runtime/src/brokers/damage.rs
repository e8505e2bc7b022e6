//! Generates almost valid input for property tests. Random bytes would rarely pass a parser's first check.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

/// Delimiters, escapes, characters of several bytes, and numbers and lengths at their limits.
const TOKENS: [&[u8]; 16] = [
    b"\"",
    b"\\",
    b"[",
    b",",
    b":",
    b"%",
    b"-",
    b" ",
    b"\0",
    b"\x1f",
    b"\r\n",
    b"\\ud800",
    "é".as_bytes(),
    "\u{10ffff}".as_bytes(),
    b"18446744073709551615",
    b"\xff\xff\xff\xff",
];

#[derive(Debug, Clone)]
enum Edit {
    Insert(Vec<u8>),
    Overwrite(Vec<u8>),
    /// Repeats some bytes. Zero times deletes them.
    Repeat {
        length: usize,
        times: usize,
    },
    Truncate,
}

/// Applies up to three edits to a valid input. About a quarter of the results are unchanged.
pub(crate) fn damaged(
    valid: impl Strategy<Value: Into<Vec<u8>>>,
) -> impl Strategy<Value = Vec<u8>> {
    let bytes = || {
        prop_oneof![
            select(&TOKENS).prop_map(Vec::from),
            vec(any::<u8>(), 1),
            vec(b'0'..=b'9', 1)
        ]
    };
    let edit = prop_oneof![
        3 => bytes().prop_map(Edit::Insert),
        3 => bytes().prop_map(Edit::Overwrite),
        3 => (1..9_usize, select(&[0, 2, 300])).prop_map(|(length, times)| Edit::Repeat { length, times }),
        1 => Just(Edit::Truncate),
    ];
    (valid, vec((any::<Index>(), edit), 0..4)).prop_map(|(valid, edits)| {
        edits.into_iter().fold(valid.into(), |bytes, (at, edit)| {
            let (before, after) = bytes.split_at(at.index(bytes.len() + 1));
            let (removed, new) = match edit {
                Edit::Insert(new) => (0, new),
                Edit::Overwrite(new) => (new.len(), new),
                Edit::Repeat { length, times } => {
                    (length, after[..length.min(after.len())].repeat(times))
                }
                Edit::Truncate => (after.len(), Vec::new()),
            };
            [before, &new, after.get(removed..).unwrap_or_default()].concat()
        })
    })
}

/// Like [`damaged`], for input that is known to be UTF-8.
pub(crate) fn damaged_text(
    valid: impl Strategy<Value: Into<Vec<u8>>>,
) -> impl Strategy<Value = String> {
    damaged(valid).prop_map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}
