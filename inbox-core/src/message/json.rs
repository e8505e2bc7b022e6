//! Reads JSON, and says what is wrong with it without quoting it.

use std::marker::PhantomData;

use serde::de::{Deserialize, DeserializeSeed, IgnoredAny};

use super::envelope::UnreadablePayload;

/// RFC 8259, section 8.1, lets a reader ignore it, and .NET writes it.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Where serde_json stops decoding.
const MAX_DEPTH: usize = 128;

pub(super) fn read<'a, T: Deserialize<'a>>(document: &'a [u8]) -> Result<T, UnreadablePayload> {
    read_with(document, PhantomData)
}

pub(super) fn read_with<'a, Seed: DeserializeSeed<'a>>(
    document: &'a [u8],
    seed: Seed,
) -> Result<Seed::Value, UnreadablePayload> {
    let document = document.strip_prefix(BYTE_ORDER_MARK).unwrap_or(document);
    let mut reader = serde_json::Deserializer::from_slice(document);
    seed.deserialize(&mut reader)
        .and_then(|value| reader.end().map(|()| value))
        .map_err(|error| explain(document, &error))
}

/// Skips the values instead of decoding them, which would refuse `1e999` or half an emoji in a member that no handler
/// reads. Skipping knows no limit of depth, so that is counted here.
pub(super) fn check(document: &[u8]) -> Result<(), UnreadablePayload> {
    read::<IgnoredAny>(document)?;
    let (mut bytes, mut depth, mut in_string) = (document.iter(), 0, false);
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => in_string = !in_string,
            _ if in_string => {}
            b'[' | b'{' if depth == MAX_DEPTH => {
                return Err(UnreadablePayload::new(format!(
                    "it is nested more than {MAX_DEPTH} deep"
                )));
            }
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth -= 1,
            _ => {}
        }
    }
    Ok(())
}

/// Names what was sent instead of JSON, of which the parser says only "expected value".
fn explain(document: &[u8], error: &serde_json::Error) -> UnreadablePayload {
    UnreadablePayload::new(match document {
        [0x1f, 0x8b, ..] => {
            "it is compressed with gzip, but its `content-encoding` does not say so"
        }
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [b'{' | b'[', 0, ..] | [0, b'{' | b'[', ..] => {
            "it looks like UTF-16, but JSON must be sent as UTF-8"
        }
        _ if error.is_syntax() && std::str::from_utf8(document).is_err() => {
            "it is binary or in another character set, but JSON must be sent as UTF-8"
        }
        _ => return without_values(error),
    })
}

/// What was expected and where, but not what was found: the text goes to the log.
///
/// Only serde's own sentences are known to keep the two apart. The words of any other `Deserialize` are dropped.
pub(crate) fn without_values(error: &serde_json::Error) -> UnreadablePayload {
    const WITHOUT_A_VALUE: [&str; 3] = [
        "missing field `",
        "duplicate field `",
        "data did not match any variant",
    ];
    const BEFORE_A_VALUE: [&str; 12] = [
        "invalid type: boolean",
        "invalid type: integer",
        "invalid type: floating point",
        "invalid type: string",
        "invalid type: null",
        "invalid type: sequence",
        "invalid type: map",
        "invalid type",
        "invalid value",
        "invalid length",
        "unknown variant",
        "unknown field",
    ];
    let text = error.to_string();
    if !error.is_data() || WITHOUT_A_VALUE.iter().any(|start| text.starts_with(start)) {
        return UnreadablePayload::new(text);
    }
    let what = BEFORE_A_VALUE
        .into_iter()
        .find(|start| text.starts_with(start));
    // The value may hold these words too. The last ones are serde's, unless nothing at all is expected.
    let expected = text
        .rsplit_once(", expected ")
        .filter(|_| !text.contains("`, there are no "));
    UnreadablePayload::new(match (what, expected) {
        (Some(what), Some((_, expected))) => format!("{what}, expected {expected}"),
        _ => {
            let what = what.unwrap_or("a value that its type refuses");
            match error.line() {
                0 => what.to_owned(),
                line => format!("{what} at line {line} column {}", error.column()),
            }
        }
    })
}
