//! Error text that every database can store.

use std::fmt;

/// A failure's text in a form that every database can store: U+0000 is written as `\0`, and what is longer
/// than [`FailureText::MAX_BYTES`] is cut on a character border and marked as cut.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FailureText(String);

impl FailureText {
    /// The longest text kept, in bytes, without the mark.
    pub const MAX_BYTES: usize = 4000;

    /// Whether a text is storable as it is.
    pub(crate) fn takes(text: &str) -> bool {
        text.len() <= Self::MAX_BYTES && !text.contains('\0')
    }

    /// Makes `text` storable.
    #[must_use]
    pub fn new(text: impl fmt::Display) -> Self {
        let mut text = text.to_string().replace('\0', "\\0");
        if text.len() > Self::MAX_BYTES {
            let full = text.len();
            text.truncate(text.floor_char_boundary(Self::MAX_BYTES));
            text.push_str(&format!("... [cut, {full} bytes in all]"));
        }
        Self(text)
    }

    /// An error with everything in its `source()` chain.
    #[must_use]
    pub fn of_error(error: &(dyn std::error::Error + 'static)) -> Self {
        Self::new(inbox_core::__private::with_causes(error))
    }

    /// The text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_texts_are_cut_on_a_character_border_and_marked() {
        let text = FailureText::new(format!("\0{}", "😀".repeat(5000)));
        assert!(text.as_str().starts_with("\\0😀"));
        assert!(text.as_str().ends_with("[cut, 20002 bytes in all]"));
        assert!(!text.as_str().contains('\0'));
    }
}
