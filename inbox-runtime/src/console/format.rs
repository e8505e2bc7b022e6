//! Formats values for display. Text from a message is escaped, so it cannot control a terminal or hide other text.

use std::fmt::Write as _;
use std::time::SystemTime;

use inbox_core::Envelope;

use crate::observe::Alert;
pub(super) use crate::wording::{latency, number, span};

/// Longer payloads are truncated for display.
const MAX_PAYLOAD_BYTES: usize = 256 << 10;
const MAX_DUMP_BYTES: usize = 4 << 10;

/// Returns `true` for control characters, and for those that hide text or change its direction.
pub(super) fn needs_escape(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes text, including its line breaks.
pub(super) fn line(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        match needs_escape(character) {
            true => shown.extend(character.escape_default()),
            false => shown.push(character),
        }
    }
    shown
}

/// Escapes text, but keeps its line breaks.
pub(super) fn lines(text: &str) -> String {
    Vec::from_iter(text.split('\n').map(line)).join("\n")
}

/// Decompresses a payload, then shows JSON indented, text unchanged and anything else as hex.
pub(super) fn payload(envelope: &Envelope) -> String {
    let bytes = envelope
        .inflated(MAX_PAYLOAD_BYTES)
        .unwrap_or((*envelope.payload).into());
    let (shown, mut text) = match str::from_utf8(&bytes) {
        Ok(text) if text.len() <= MAX_PAYLOAD_BYTES && is_json(text) => {
            (text.len(), lines(&indented(text)))
        }
        Ok(text) if !text.contains('\0') => {
            let shown = text.floor_char_boundary(MAX_PAYLOAD_BYTES);
            (shown, lines(&text[..shown]))
        }
        _ => (
            bytes.len().min(MAX_DUMP_BYTES),
            dump(&bytes[..bytes.len().min(MAX_DUMP_BYTES)]),
        ),
    };
    if shown < bytes.len() {
        let _ = write!(text, "\n[{} more bytes]", bytes.len() - shown);
    }
    text
}

fn is_json(text: &str) -> bool {
    serde_json::from_str::<serde_json::Value>(text).is_ok()
}

/// Changes only whitespace. Parsing with `serde_json` could round numbers and drop duplicate keys.
fn indented(json: &str) -> String {
    let (mut text, mut depth, mut characters) = (String::new(), 0_usize, json.chars().peekable());
    let new_line = |depth| format!("\n{}", "  ".repeat(depth));
    while let Some(character) = characters.next() {
        match character {
            '"' => {
                text.push('"');
                while let Some(inner) = characters.next() {
                    text.push(inner);
                    match inner {
                        '\\' => text.extend(characters.next()),
                        '"' => break,
                        _ => {}
                    }
                }
            }
            '{' | '[' => {
                text.push(character);
                if let Some(end) = characters.next_if(|next| matches!(next, '}' | ']')) {
                    text.push(end);
                } else {
                    depth += 1;
                    text += &new_line(depth);
                }
            }
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                text += &format!("{}{character}", new_line(depth));
            }
            ',' => text += &format!(",{}", new_line(depth)),
            ':' => text += ": ",
            _ if character.is_whitespace() => {}
            _ => text.push(character),
        }
    }
    text
}

fn dump(bytes: &[u8]) -> String {
    let row = |(number, row): (usize, &[u8])| {
        let digits = String::from_iter(row.iter().map(|byte| format!("{byte:02x} ")));
        let letters = row.iter().map(|byte| {
            if byte.is_ascii_graphic() {
                char::from(*byte)
            } else {
                '.'
            }
        });
        format!(
            "{:04x}  {digits:48} {}",
            number * 16,
            String::from_iter(letters)
        )
    };
    Vec::from_iter(bytes.chunks(16).enumerate().map(row)).join("\n")
}

pub(super) const fn plural(count: u64) -> &'static str {
    if count == 1 { "" } else { "s" }
}

/// Formats a size like `1.2 MB`.
pub(super) fn bytes(bytes: u64) -> String {
    let unit = [(1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB")]
        .into_iter()
        .find(|(size, _)| bytes as f64 >= *size);
    unit.map_or(format!("{bytes} B"), |(size, name)| {
        format!("{:.1} {name}", bytes as f64 / size)
    })
}

/// Says what is wrong and where, like `breaker open: billing`.
pub(super) fn alert_title(alert: &Alert) -> String {
    let (kind, subject) = (serde_json::json!(alert.kind), &alert.subject);
    let kind = kind.as_str().unwrap_or_default().replace('_', " ");
    match subject.consumer.as_ref().or(subject.source.as_ref()) {
        Some(name) => format!("{kind}: {}", line(name)),
        None => kind,
    }
}

/// Formats the age of an alert like `for 5 min`, if it is known.
pub(super) fn alert_age(alert: &Alert) -> Option<String> {
    Some(format!(
        "for {}",
        span(alert.since?.elapsed().unwrap_or_default())
    ))
}

/// Formats a time like `2026-12-24T02:00:00Z`.
pub(super) fn timestamp(time: SystemTime) -> String {
    jiff::Timestamp::try_from(time).map_or_else(|_| format!("{time:?}"), |time| time.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_is_shown_as_it_is() {
        for (sent, shown) in [
            (&br#"{"b":1e400 ,"#[..], r#"{"b":1e400 ,"#),
            (
                br#"{"z":12345678901234567890123, "a":[], "z":["x\",{"]}"#,
                "{\n  \"z\": 12345678901234567890123,\n  \"a\": [],\n  \"z\": [\n    \"x\\\",{\"\n  ]\n}",
            ),
            (
                "a\x1b[2J\u{202e}\r\nb".as_bytes(),
                "a\\u{1b}[2J\\u{202e}\\r\nb",
            ),
            (
                b"\xffA",
                "0000  ff 41                                            .A",
            ),
        ] {
            assert_eq!(payload(&Envelope::new(sent)), shown);
        }
    }
}
