//! Formats values for display. Text from a message is escaped, so it cannot control a terminal or hide other text.

use std::error::Error;
use std::fmt::Write as _;
use std::io;
use std::iter::successors;
use std::time::{Duration, SystemTime};

use inbox_runtime::Envelope;
use inbox_runtime::admin::Status;
use inbox_runtime::monitor::{Alert, AlertKind};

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

/// Lists the first few ids.
pub(super) fn ids(ids: &[i64]) -> String {
    const MAX_SHOWN: usize = 10;
    let shown = Vec::from_iter(ids.iter().take(MAX_SHOWN).map(i64::to_string));
    shown.join(", ") + if ids.len() > MAX_SHOWN { ", ..." } else { "" }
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

/// Formats a number like `1,234,567`.
pub(super) fn number(number: u64) -> String {
    match number {
        ..1000 => number.to_string(),
        _ => format!("{},{:03}", self::number(number / 1000), number % 1000),
    }
}

/// Formats a duration like `5 min`, in the largest unit that gives a value of at least two.
pub(super) fn span(time: Duration) -> String {
    let seconds = time.as_secs();
    let unit = [(86_400, "days"), (3600, "h"), (60, "min")]
        .into_iter()
        .find(|(size, _)| seconds >= 2 * size);
    unit.map_or(format!("{seconds} s"), |(size, name)| {
        format!("{} {name}", seconds / size)
    })
}

/// Formats a handler time like `0.4 ms`, `35 ms` or `2.1 s`.
pub(super) fn latency(time: Duration) -> String {
    match time.as_millis() {
        ..10 => format!("{:.1} ms", time.as_secs_f64() * 1e3),
        millis @ 10..1000 => format!("{millis} ms"),
        1000..10_000 => format!("{:.1} s", time.as_secs_f64()),
        _ => span(time),
    }
}

/// Formats names like `` `a`, `b` ``.
pub(super) fn list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    match Vec::from_iter(names.map(|name| format!("`{name}`"))) {
        names if names.is_empty() => "none".to_owned(),
        names => names.join(", "),
    }
}

/// Formats an error and its causes as one line.
pub(super) fn with_causes(error: &(dyn Error + 'static)) -> String {
    let chain = || successors(Some(error), |&error| error.source());
    let mut parts = Vec::<String>::new();
    for part in chain().map(ToString::to_string) {
        // Wrappers often repeat their cause's text.
        if !parts.iter().any(|earlier| earlier.contains(&part)) {
            parts.push(part);
        }
    }
    let mut text = parts.join(": ");
    let is_timeout = |error: &io::Error| error.kind() == io::ErrorKind::TimedOut;
    if chain().filter_map(|it| it.downcast_ref()).any(is_timeout) {
        text += "; a lock may be holding up the database, as during a backup, so try again when that has ended";
    }
    // sqlx appends a line number in PostgreSQL's source code, which means nothing to an operator.
    match chain().find_map(|error| error.downcast_ref::<sqlx::Error>()?.as_database_error()) {
        Some(error) => text.replace(&error.to_string(), error.message()),
        None => text,
    }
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
    let (kind, subject) = (alert_kind(alert.kind), &alert.subject);
    match [&subject.task, &subject.consumer, &subject.source]
        .into_iter()
        .flatten()
        .next()
    {
        Some(name) => format!("{kind}: {}", line(name)),
        None => kind,
    }
}

/// Returns the name of a kind of alert in words, such as "source down".
pub(super) fn alert_kind(kind: AlertKind) -> String {
    let name = serde_json::json!(kind);
    name.as_str().unwrap_or_default().replace('_', " ")
}

/// Escapes text, and begins it with a capital letter.
pub(super) fn sentence(text: &str) -> String {
    let mut text = line(text);
    if let Some(first) = text.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    text
}

/// Returns the lines of an alert: its symptom, its cause and its remedy.
pub(super) fn alert_lines(alert: &Alert) -> Vec<String> {
    let detail = &alert.detail;
    let parts = [
        Some(&detail.symptom),
        detail.cause.as_ref(),
        detail.remedy.as_ref(),
    ];
    parts.into_iter().flatten().map(|it| sentence(it)).collect()
}

/// Returns the lines of the most urgent alert, and names the blocking sessions among them.
///
/// A lock comes directly after the symptom, because nothing else helps while it is held. An old snapshot comes last,
/// because it may be a harmless dump.
pub(super) fn headlines(worst: &Alert, status: &Status) -> Vec<String> {
    let mut lines = alert_lines(worst);
    for session in &status.blocking_sessions {
        let named = sentence(&session.to_string());
        if !session.holds_lock {
            lines.push(named);
            continue;
        }
        let remedy = match session.process {
            Some(id) => format!(
                "Ask its owner to end that transaction, or run `SELECT pg_terminate_backend({id})`"
            ),
            None => "Find it in `pg_prepared_xacts`, and commit it or roll it back".to_owned(),
        };
        lines.splice(1..1, [named, remedy]);
    }
    lines.extend(silent_process(status).map(|it| format!("Also, {it}")));
    lines
}

/// Names the processes that report an alert, unless the tables show it.
pub(super) fn alert_processes(alert: &Alert) -> Option<String> {
    match &alert.processes[..] {
        [] => None,
        [process] => Some(format!("in {}", line(process))),
        several => Some(format!("in {} processes", several.len())),
    }
}

/// Returns the headline of a status that has no alerts, if it lacks the evidence that nothing needs attention.
pub(super) fn lack_of_evidence(status: &Status) -> Option<String> {
    if let Some(silent) = silent_process(status) {
        return Some(format!("No alerts, but {silent}."));
    }
    let names = match &status.unreported_consumers[..] {
        [] => return None,
        [name] => format!("`{}`", line(name)),
        [first, others @ ..] => format!("`{}` and {} more", line(first), others.len()),
    };
    Some(format!(
        "No alerts, but no process has reported {names} in the last hour. A consumer without reports is stopped or \
         retired, or has them turned off."
    ))
}

/// Describes a process that may have lost the database, and then cannot report the deliveries that it holds.
fn silent_process(status: &Status) -> Option<String> {
    let mut silent = status.processes.iter().filter(|it| it.may_hold_deliveries);
    let first = silent.next()?;
    let others = match silent.count() {
        0 => String::new(),
        count => format!(", like {count} more"),
    };
    Some(format!(
        "the process {} has been silent for {}{others}. If it still runs, it holds deliveries, and stopping it gives \
         them to the others",
        line(&first.name),
        span(first.reported_at.elapsed().unwrap_or_default()),
    ))
}

/// Formats the age of an alert like `for 5 min`, if it is known.
pub(super) fn alert_age(alert: &Alert) -> Option<String> {
    Some(format!(
        "for {}",
        span(alert.since?.elapsed().unwrap_or_default())
    ))
}

/// Says how old the counts of a status are.
pub(super) fn counts_age(status: &Status) -> String {
    let age = status.counted_at.elapsed().unwrap_or_default();
    format!("The rows in the database were counted {} ago.", span(age))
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
