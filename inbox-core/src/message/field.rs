//! Names the field at which valid JSON failed to decode, from the position of the error.
//!
//! A deserializer that tracks the path, such as `serde_path_to_error`, would compile every message type a second time.
//! It also cannot tell the name of a field from the key of a map, which is data and must not be logged.

use std::ops::Range;

use serde_json::Error;

/// Decodes a document as the type that failed, and returns the error.
pub(super) type Decoder = fn(&[u8]) -> Option<Error>;

/// Longer paths are cut off, because each key costs a run of the decoder.
const MAX_SEGMENTS: usize = 10;

enum Segment {
    Index(usize),
    /// The position of a member's name, or `None` between members.
    Key(Option<Range<usize>>),
}

/// Returns the JSON pointer to the value that caused `error`, with `*` for each key of a map.
///
/// Serde buffers flattened fields and enums that are untagged or internally tagged, so a pointer ends before those.
pub(super) fn pointer(document: &[u8], error: &Error, decode: Decoder) -> String {
    let mut read = &document[..offset(document, error)];
    // A syntax error includes the unexpected byte. A type's own check fails only after the next delimiter was read.
    if let [before @ .., last] = read
        && (error.is_syntax()
            || (b",]}".contains(last) && decode(before).is_some_and(|error| error.is_data())))
    {
        read = before;
    }
    let segments = path_at_end(read).into_iter().map(|segment| match segment {
        Segment::Index(index) => format!("/{index}"),
        Segment::Key(Some(key)) if is_declared(document, key.clone(), error, decode) => {
            let name = String::from_utf8_lossy(&document[key]);
            format!("/{}", name.replace('~', "~0").replace('/', "~1"))
        }
        Segment::Key(Some(_)) => "/*".to_owned(),
        Segment::Key(None) => String::new(),
    });
    segments.take(MAX_SEGMENTS).collect()
}

/// Returns the number of bytes that were read before an error. One without a position follows the whole document.
fn offset(document: &[u8], error: &Error) -> usize {
    let lines = document.split_inclusive(|byte| *byte == b'\n');
    let earlier = lines.take(error.line().checked_sub(1).unwrap_or(usize::MAX));
    (earlier.map(<[u8]>::len).sum::<usize>() + error.column()).min(document.len())
}

/// Returns the arrays and objects that are still open after the first part of a valid document.
fn path_at_end(read: &[u8]) -> Vec<Segment> {
    let (mut path, mut string, mut in_string) = (Vec::new(), 0..0, false);
    let mut bytes = read.iter().enumerate();
    while let Some((at, byte)) = bytes.next() {
        match (byte, path.last_mut()) {
            (b'\\', _) => _ = bytes.next(),
            (b'"', _) if in_string => (string.end, in_string) = (at, false),
            (b'"', _) => (string.start, in_string) = (at + 1, true),
            _ if in_string => {}
            (b'[', _) => path.push(Segment::Index(0)),
            (b'{', _) => path.push(Segment::Key(None)),
            (b']' | b'}', _) => _ = path.pop(),
            (b':', Some(Segment::Key(key))) => *key = Some(string.clone()),
            (b',', Some(Segment::Key(key))) => *key = None,
            (b',', Some(Segment::Index(index))) => *index += 1,
            _ => {}
        }
    }
    path
}

/// Returns `true` if the type declares a key as a field or variant, by decoding the document with that key renamed.
///
/// A struct or enum then skips the bad value, or complains about its names. A map fails as before, or rejects the key.
fn is_declared(document: &[u8], key: Range<usize>, error: &Error, decode: Decoder) -> bool {
    const ABOUT_NAMES: [&str; 3] = ["missing field", "unknown field", "unknown variant"];
    let mut renamed = document.to_vec();
    renamed[key].fill(b'?');
    decode(&renamed).is_none_or(|other| {
        let text = other.to_string();
        offset(document, &other) > offset(document, error)
            || (text != error.to_string() && ABOUT_NAMES.iter().any(|it| text.starts_with(it)))
    })
}
