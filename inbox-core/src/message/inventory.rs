//! Lists the places that a message has, for somebody who has yet to say where its id and type are.
//!
//! The result is logged and stored, so it has only names. A producer chooses those too, so they are limited.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};

use super::envelope::Envelope;
use super::json;

const MAX_NAMES: usize = 25;
const MAX_CHARS: usize = 60;

/// Describes the properties, headers and top-level fields of a message as places, without their values.
#[must_use]
pub fn inventory(envelope: &Envelope) -> String {
    let properties = [
        ("property", &envelope.id),
        ("type", &envelope.message_type),
        ("key", &envelope.key),
        ("correlation_id", &envelope.correlation_id),
    ];
    let properties = properties.iter().filter(|(_, value)| value.is_some());
    let mut places = Vec::from_iter(properties.map(|(place, _)| format!("`{place:?}`")));

    let mut headers = Names::default();
    for (name, _) in envelope.headers.iter() {
        headers.add(name);
    }
    places.push(match headers.shown.is_empty() {
        true => "no headers".to_owned(),
        false => format!("`\"header:..\"` for {headers}"),
    });

    let body = envelope.body().unwrap_or_default();
    match json::parse(&body, Names::default()) {
        Ok(fields) if !fields.shown.is_empty() => {
            places.push(format!("`\"payload:..\"` for {fields}"));
            if fields.shown.len() == 1 {
                places.push("`\"variant:\"` for the name of that field".to_owned());
            }
        }
        _ => places.push("no top-level JSON fields".to_owned()),
    }
    places.join("; ")
}

#[derive(Default)]
struct Names {
    shown: Vec<String>,
    has_more: bool,
}

impl Names {
    fn add(&mut self, name: &str) {
        let is_safe =
            |c: char| c.is_alphanumeric() || c == ' ' || (c.is_ascii_graphic() && c != '`');
        let mut chars = name.chars().map(|c| if is_safe(c) { c } else { '?' });
        let mut shown = String::from_iter(chars.by_ref().take(MAX_CHARS));
        shown.extend(chars.next().map(|_| '…'));
        if self.shown.len() == MAX_NAMES {
            self.has_more = true;
        } else if !self.shown.contains(&shown) {
            self.shown.push(shown);
        }
    }
}

impl fmt::Display for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let more = if self.has_more { " and more" } else { "" };
        write!(f, "`{}`{more}", self.shown.join("`, `"))
    }
}

/// Collects a JSON pointer to each member of an object.
impl<'de> DeserializeSeed<'de> for Names {
    type Value = Self;

    fn deserialize<D: Deserializer<'de>>(self, object: D) -> Result<Self, D::Error> {
        object.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Names {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut members: A) -> Result<Self, A::Error> {
        while let Some((name, IgnoredAny)) = members.next_entry::<String, _>()? {
            if !self.has_more {
                self.add(&format!("/{}", name.replace('~', "~0").replace('/', "~1")));
            }
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_are_listed() {
        let envelope = Envelope::new(r#"{"a/b": "hush", "order": {"hush": 1}}"#)
            .key("hush")
            .header("x-event", "hush")
            .header("x-event", "hush");
        assert_eq!(
            inventory(&envelope),
            r#"`"key"`; `"header:.."` for `x-event`; `"payload:.."` for `/a~1b`, `/order`"#
        );
        for payload in ["", "{}", r#"["hush"]"#, r#"{"hush": "#] {
            let listed = inventory(&Envelope::new(payload));
            assert_eq!(listed, "no headers; no top-level JSON fields");
        }
    }

    #[test]
    fn hostile_names_are_limited_and_sanitized() {
        let mut envelope = Envelope::new("").header("a\n\0`\u{1b}\u{202e}", "");
        for number in 0..1000 {
            envelope = envelope.header(format!("{number}{}", "x".repeat(1000)), "");
        }
        let listed = inventory(&envelope);
        assert!(
            listed.contains("`a?????`") && listed.contains("x…` and more"),
            "{listed}"
        );
        assert!(listed.len() < 2000, "{listed}");
    }
}
