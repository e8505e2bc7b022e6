//! Reads one value from a JSON document without building the whole document in memory.

use std::fmt;

use serde::de::{
    Deserialize as _, DeserializeSeed, Deserializer, Error as _, IgnoredAny, MapAccess, SeqAccess,
    Visitor,
};
use serde_json::value::RawValue;

use super::envelope::UnreadablePayload;
use super::json;

/// The value at a JSON pointer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Found {
    /// A string, or the decimal digits of an integer.
    Text(String),
    Null,
    Boolean,
    /// A number with a fraction or an exponent, as it was written.
    Fraction(String),
    Array,
    Object,
    /// Duplicate keys have different values. Parsers disagree on which one wins (RFC 8259, section 4).
    Several,
}

impl Found {
    /// Uses the raw text, so that an integer of any length keeps its digits.
    pub(super) fn of(value: &RawValue) -> Result<Self, serde_json::Error> {
        let text = value.get();
        Ok(match text.as_bytes() {
            [b'"', ..] => Self::Text(serde_json::from_str(text)?),
            [b'{', ..] => Self::Object,
            [b'[', ..] => Self::Array,
            b"null" => Self::Null,
            b"true" | b"false" => Self::Boolean,
            _ if text.contains(['.', 'e', 'E']) => Self::Fraction(text.to_owned()),
            _ => Self::Text(text.to_owned()),
        })
    }

    /// Reads an object with a single member as the name of that member.
    pub(super) fn variant_of(value: &RawValue) -> Result<Self, serde_json::Error> {
        if value.get().starts_with('{') {
            return value.deserialize_map(Variant);
        }
        Self::of(value)
    }
}

/// Finds the name of an object's only member.
struct Variant;

impl<'de> Visitor<'de> for Variant {
    type Value = Found;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Found, A::Error> {
        let mut only = members.next_entry()?.map(|(name, IgnoredAny)| name);
        while let Some((name, IgnoredAny)) = members.next_entry::<String, _>()? {
            only.take_if(|first| *first != name);
        }
        Ok(only.map_or(Found::Object, Found::Text))
    }
}

/// Interprets the value that a pointer selects.
pub(super) type Reader = fn(&RawValue) -> Result<Found, serde_json::Error>;

/// Returns the value at a JSON pointer (RFC 6901), or `None` if there is none.
pub(crate) fn find(document: &[u8], pointer: &str) -> Result<Option<Found>, UnreadablePayload> {
    find_with(document, pointer, Found::of)
}

pub(super) fn find_with(
    document: &[u8],
    pointer: &str,
    read: Reader,
) -> Result<Option<Found>, UnreadablePayload> {
    if !pointer.is_empty() && !pointer.starts_with('/') {
        return Ok(None);
    }
    json::parse(document, At(pointer.strip_prefix('/'), read))
        .map_err(|error| json::explain(document, &error, None))
}

/// The rest of a pointer without its leading `/`, relative to the next value to be read.
#[derive(Clone, Copy)]
struct At<'p>(Option<&'p str>, Reader);

impl<'de> DeserializeSeed<'de> for At<'_> {
    type Value = Option<Found>;

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<Self::Value, D::Error> {
        let Some(pointer) = self.0 else {
            let found = self.1(<&RawValue>::deserialize(value)?);
            return found.map(Some).map_err(D::Error::custom);
        };
        value.deserialize_any(match pointer.split_once('/') {
            Some((token, rest)) => Within(token, At(Some(rest), self.1)),
            None => Within(pointer, At(None, self.1)),
        })
    }
}

/// A pointer token that selects a member or element, and the rest of the pointer.
struct Within<'p>(&'p str, At<'p>);

impl<'de> Visitor<'de> for Within<'_> {
    type Value = Option<Found>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_str<E>(self, _: &str) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<Self::Value, A::Error> {
        let Self(token, rest) = self;
        // An index has no leading zeros and no sign, so "00" and "+1" are invalid.
        let is_index = token == "0"
            || (!token.starts_with('0') && token.bytes().all(|byte| byte.is_ascii_digit()));
        let index = is_index.then(|| token.parse::<usize>().ok()).flatten();
        let mut found = None;
        let mut position = 0;
        loop {
            if index == Some(position) {
                match values.next_element_seed(rest)? {
                    Some(value) => found = value,
                    None => break,
                }
            } else if values.next_element::<IgnoredAny>()?.is_none() {
                break;
            }
            position += 1;
        }
        Ok(found)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        let mut found = None;
        while let Some(is_it) = members.next_key_seed(Name(self.0))? {
            if is_it {
                let value = members.next_value_seed(self.1)?;
                let differs = found.is_some_and(|earlier| earlier != value);
                found = Some(if differs { Some(Found::Several) } else { value });
            } else {
                members.next_value::<IgnoredAny>()?;
            }
        }
        Ok(found.flatten())
    }
}

/// Compares a member's name with a pointer token.
struct Name<'p>(&'p str);

impl<'de> DeserializeSeed<'de> for Name<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, name: D) -> Result<bool, D::Error> {
        name.deserialize_str(self)
    }
}

impl Visitor<'_> for Name<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a member's name")
    }

    fn visit_str<E>(self, name: &str) -> Result<bool, E> {
        let Self(token) = self;
        Ok(if token.contains('~') {
            token.replace("~1", "/").replace("~0", "~") == name
        } else {
            token == name
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The reference implementation, which parses the whole document.
    fn by_document(document: &str, pointer: &str) -> Option<Found> {
        let document: serde_json::Value = serde_json::from_str(document).ok()?;
        Some(match document.pointer(pointer)? {
            serde_json::Value::Null => Found::Null,
            serde_json::Value::Bool(_) => Found::Boolean,
            serde_json::Value::Number(number) if number.is_i64() || number.is_u64() => {
                Found::Text(number.to_string())
            }
            serde_json::Value::Number(number) => Found::Fraction(number.to_string()),
            serde_json::Value::String(text) => Found::Text(text.clone()),
            serde_json::Value::Array(_) => Found::Array,
            serde_json::Value::Object(_) => Found::Object,
        })
    }

    #[test]
    fn a_pointer_finds_the_same_value_as_a_full_parse() {
        let documents = [
            r#"{"a":{"b":["x",{"c":"deep"},7]},"a/b":"slash","m~n":"tilde","":"empty","é":-3}"#,
            r#"[["in"],"1",2.5,true,null,18446744073709551615]"#,
            r#""text""#,
            "7",
            "{}",
            "[]",
        ];
        let pointers = [
            "", "/", "/a", "/a/b", "/a/b/0", "/a/b/1/c", "/a/b/2", "/a/b/3", "/a/b/00", "/a/b/+1",
            "/a/b/-", "/a~1b", "/m~0n", "/é", "/0", "/0/0", "/1", "/2", "/3", "/4", "/5", "/6",
            "/x", "/a/x", "/a/", "/a//b", "//", "a",
        ];
        for document in documents {
            for pointer in pointers {
                assert_eq!(
                    find(document.as_bytes(), pointer).ok().flatten(),
                    by_document(document, pointer),
                    "{pointer} in {document}"
                );
            }
        }
    }

    #[test]
    fn a_truncated_document_has_no_value() {
        for broken in [
            r#"{"a":"x""#,
            r#"{"a":"x"} y"#,
            r#"{"a":"x",}"#,
            "",
            "\u{0}",
        ] {
            assert!(find(broken.as_bytes(), "/a").is_err(), "{broken}");
        }
    }
}
