//! SQL literals, for statements that share a round trip and therefore cannot have parameters.
//!
//! Quotes, backslashes and bytes outside printable ASCII are written as hex escapes. A value is therefore always parsed
//! as data, regardless of the session's encoding and settings.

use std::fmt::{self, Display, Formatter, Write as _};
use std::time::SystemTime;

use inbox_core::__internal::PayloadHash;

use crate::db::driver::dialect::list;
use crate::db::driver::time::microseconds;

const fn is_plain(byte: u8) -> bool {
    matches!(byte, b' '..=b'~') && !matches!(byte, b'\'' | b'"' | b'\\')
}

/// Displays a string literal, or NULL.
pub(super) fn text<'a>(value: impl Into<Option<&'a str>>) -> impl Display {
    let value = value.into();
    fmt::from_fn(move |f| match value {
        None => f.write_str("NULL"),
        Some(value) if value.bytes().all(is_plain) => write!(f, "'{value}'"),
        Some(value) => {
            f.write_str("E'")?;
            for byte in value.bytes() {
                if is_plain(byte) {
                    f.write_char(byte.into())?;
                } else {
                    write!(f, "\\x{byte:02x}")?;
                }
            }
            f.write_str("'")
        }
    })
}

/// Displays an array of strings, or NULL if every element is `None`.
pub(super) fn texts<'a>(values: impl Iterator<Item = Option<&'a str>> + Clone) -> impl Display {
    fmt::from_fn(move |f| {
        let needs_no_escape =
            |value: Option<&str>| value.is_some_and(|value| value.bytes().all(is_plain));
        if values.clone().all(|value| value.is_none()) {
            f.write_str("NULL")
        } else if values.clone().all(needs_no_escape) {
            plain_array(values.clone().flatten()).fmt(f)
        } else {
            f.write_str("ARRAY[")?;
            write_list(f, values.clone().map(text), "")?;
            f.write_str("]")
        }
    })
}

/// Displays elements that need no escapes as one literal, which costs the server much less than `ARRAY[..]`.
pub(super) fn plain_array(elements: impl Iterator<Item: Display> + Clone) -> impl Display {
    fmt::from_fn(move |f| {
        f.write_str("'{")?;
        write_list(f, elements.clone(), "\"")?;
        f.write_str("}'")
    })
}

/// Displays seconds since 1970. As a `float8`, that equals `microseconds / 1e6`, without the slow numeric division.
pub(super) fn epoch_seconds(time: SystemTime) -> impl Display {
    fmt::from_fn(move |f| write!(f, "'{}e-6'", microseconds(time)))
}

/// Returns an array of microseconds since 1970.
pub(super) fn times(values: impl Iterator<Item = Option<SystemTime>>) -> String {
    let elements = list(values, |time| match time {
        Some(time) => microseconds(time).to_string(),
        None => "NULL".to_owned(),
    });
    format!("'{{{elements}}}'")
}

fn write_list(
    f: &mut Formatter<'_>,
    elements: impl Iterator<Item: Display>,
    quote: &str,
) -> fmt::Result {
    let mut separator = "";
    for element in elements {
        write!(f, "{separator}{quote}{element}{quote}")?;
        separator = ",";
    }
    Ok(())
}

/// Displays a hash as hex digits, without an allocation.
pub(super) fn hex_of(hash: &PayloadHash) -> impl fmt::Display {
    fmt::from_fn(|f| {
        let mut digits = [0; 2 * size_of::<PayloadHash>()];
        hex::encode_to_slice(hash.as_bytes(), &mut digits).or(Err(fmt::Error))?;
        f.write_str(str::from_utf8(&digits).or(Err(fmt::Error))?)
    })
}

/// Decodes the result of `encode(.., 'hex')`.
pub(super) fn bytes_of_hex(text: &str) -> sqlx::Result<Vec<u8>> {
    hex::decode(text).map_err(|error| sqlx::Error::Decode(error.to_string().into()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Arbitrary text, biased toward characters that are special in SQL.
    const TEXT: &str = r#"(?s)(['"\\{},;$]|--|/\*|\\x2|NULL|E'|[a-f0-9]|.){0,12}"#;

    /// Parses one literal as the server does, and returns the rest. Panics if a setting could change its meaning.
    fn read(sql: &str) -> (Option<String>, &str) {
        if let Some(rest) = sql.strip_prefix("NULL") {
            return (None, rest);
        }
        let (prefix, rest) = sql.split_once('\'').unwrap();
        let (body, rest) = rest.split_once('\'').unwrap();
        assert!(body.chars().all(|c| matches!(c, ' '..='~')), "{body}");
        assert_eq!(prefix, if body.contains('\\') { "E" } else { "" });
        let mut pieces = body.split('\\');
        let mut bytes = Vec::from(pieces.next().unwrap());
        for piece in pieces {
            let (digits, plain) = piece.strip_prefix('x').unwrap().split_at(2);
            bytes.push(u8::from_str_radix(digits, 16).unwrap());
            bytes.extend(plain.bytes());
        }
        (Some(String::from_utf8(bytes).unwrap()), rest)
    }

    fn read_array(sql: &str, length: usize) -> Vec<Option<String>> {
        if let Some(mut rest) = sql.strip_prefix("ARRAY[") {
            let mut values = Vec::new();
            while rest != "]" {
                let (value, after) = read(rest);
                values.push(value);
                rest = after.strip_prefix(',').unwrap_or(after);
            }
            return values;
        }
        let (array, rest) = read(sql);
        assert!(rest.is_empty() && !sql.contains('\\'), "{sql}");
        array.map_or(vec![None; length], |array| {
            let quoted = array.split('"').skip(1).step_by(2);
            quoted.map(|value| Some(value.to_owned())).collect()
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn message_values_are_escaped_as_sql_literals(
            values in prop::collection::vec(prop::option::weighted(0.8, TEXT), 1..4),
        ) {
            let one = text(values[0].as_deref()).to_string();
            prop_assert_eq!(read(&one), (values[0].clone(), ""));
            let all = texts(values.iter().map(Option::as_deref)).to_string();
            prop_assert_eq!(read_array(&all, values.len()), values);
        }
    }
}
