//! A broker's key can be any bytes, but an envelope's is text. Other bytes become U+FFFD and their hex digits.
//!
//! A text that already looks like such a key is encoded too, so that every key can be published as it was received.

use std::borrow::Cow;

const MARK: char = char::REPLACEMENT_CHARACTER;

/// Returns the envelope's key for a broker's.
#[must_use]
pub fn key_text(bytes: &[u8]) -> String {
    match as_text(bytes).filter(|text| decoded(text).is_none()) {
        Some(text) => text.to_owned(),
        None => format!("{MARK}{}", hex::encode(bytes)),
    }
}

/// Reverses [`key_text`]. Any other text stays as it is.
#[must_use]
pub fn key_bytes(text: &str) -> Cow<'_, [u8]> {
    decoded(text).map_or(Cow::Borrowed(text.as_bytes()), Cow::Owned)
}

/// Returns a key as ids and ordering keys have it, in which only binary keys are encoded. They are stored, so this must
/// not change.
pub(super) fn identity(text: &str) -> Cow<'_, str> {
    let look_alike = decoded(text).and_then(|bytes| Some(as_text(&bytes)?.to_owned()));
    look_alike.map_or(Cow::Borrowed(text), Cow::Owned)
}

/// A database cannot store U+0000.
fn as_text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|it| !it.contains('\0'))
}

/// Returns the bytes that [`key_text`] encodes as this text, if there are any. Each call halves the length.
fn decoded(text: &str) -> Option<Vec<u8>> {
    let digits = text.strip_prefix(MARK)?;
    let bytes = hex::decode(digits).ok()?;
    let needs_encoding = as_text(&bytes).is_none_or(|it| decoded(it).is_some());
    (needs_encoding && hex::encode(&bytes) == digits).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_key_is_published_as_it_came_and_keeps_its_identity(
            bytes in prop_oneof![any::<Vec<u8>>(), "\u{fffd}?[06fF]{0,4}".prop_map(String::into_bytes)],
            layers in 0..3,
        ) {
            let bytes = (0..layers).fold(bytes, |bytes, _| key_text(&bytes).into_bytes());
            let text = key_text(&bytes);
            prop_assert_eq!(&*key_bytes(&text), &bytes[..]);
            let binary = format!("\u{fffd}{}", hex::encode(&bytes));
            prop_assert_eq!(identity(&text), as_text(&bytes).unwrap_or(&binary));
        }
    }
}
