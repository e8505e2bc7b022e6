//! Formats handlers, durations and lists for error messages, and parses durations.

use std::time::Duration;

use inbox_core::__internal::HandlerSpec;

/// Formats a handler as `name (file:line)`.
pub(crate) fn place(spec: &HandlerSpec) -> String {
    format!("`{}` ({}:{})", spec.name, spec.file, spec.line)
}

/// Formats a duration in the largest unit that divides it evenly.
pub(crate) fn format_duration(time: Duration) -> String {
    let seconds = time.as_secs();
    if seconds == 0 || time.subsec_nanos() != 0 {
        return format!("{time:?}");
    }
    let (count, unit) = [(24 * 60 * 60, "day"), (60 * 60, "hour"), (60, "minute")]
        .into_iter()
        .find(|(unit, _)| seconds.is_multiple_of(*unit))
        .map_or((seconds, "second"), |(unit, name)| (seconds / unit, name));
    count_of(count, unit)
}

/// Formats a number and a noun with a regular plural.
pub(crate) fn count_of(count: u64, noun: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{plural}")
}

/// Parses a duration as [`InboxSettings`](crate::config::InboxSettings) and the CLI do.
///
/// The text is a whole number followed by `ms`, `s`, `m`, `h` or `d`. Returns `None` for anything else, or if the
/// number is too large.
///
/// # Examples
///
/// ```
/// # use std::time::Duration;
/// use inbox_runtime::config::parse_duration;
///
/// assert_eq!(parse_duration("90s"), Some(Duration::from_secs(90)));
/// assert_eq!(parse_duration("1.5m"), None);
/// ```
#[must_use]
pub fn parse_duration(text: &str) -> Option<Duration> {
    let units = [
        ("ms", 1),
        ("s", 1_000),
        ("m", 60_000),
        ("h", 3_600_000),
        ("d", 86_400_000),
    ];
    let parse = |(unit, millis): (&str, u64)| {
        let count = text.strip_suffix(unit)?.parse().ok()?;
        Some(Duration::from_millis(millis.checked_mul(count)?))
    };
    units.into_iter().find_map(parse)
}

pub(crate) fn out_of_range(
    name: &str,
    value: Duration,
    min: Duration,
    max: Duration,
) -> Option<String> {
    (value < min || value > max)
        .then(|| format!("{name}({value:?}) must be between {min:?} and {max:?}"))
}

pub(crate) fn list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let names: Vec<_> = names.map(|name| format!("`{name}`")).collect();
    if names.is_empty() {
        "none".to_owned()
    } else {
        names.join(", ")
    }
}

/// Quotes text for a command that an operator will paste. A type or an id comes from the producer, and can contain
/// anything.
pub(crate) fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-.:/".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    // A terminal or a page would show anything else differently, and a backtick would end the command.
    let is_shown =
        |c: char| c.is_alphanumeric() || c == ' ' || (c.is_ascii_punctuation() && c != '`');
    if text.chars().all(is_shown) {
        return format!("'{}'", text.replace('\'', r"'\''"));
    }
    let bytes = text.as_bytes().escape_ascii().to_string();
    format!("$'{}'", bytes.replace('`', r"\x60"))
}

/// Puts a name or an id in quotes. Unlike `{:?}`, it keeps the combining marks that many scripts need.
pub(crate) fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Formats a number like `1,234,567`.
pub(crate) fn number(number: u64) -> String {
    match number {
        ..1000 => number.to_string(),
        _ => format!("{},{:03}", self::number(number / 1000), number % 1000),
    }
}

/// Formats a duration like `5 min`, in the largest unit that gives a value of at least two.
pub(crate) fn span(time: Duration) -> String {
    let seconds = time.as_secs();
    let unit = [(86_400, "days"), (3600, "h"), (60, "min")]
        .into_iter()
        .find(|(size, _)| seconds >= 2 * size);
    unit.map_or(format!("{seconds} s"), |(size, name)| {
        format!("{} {name}", seconds / size)
    })
}

/// Formats a handler time like `0.4 ms`, `35 ms` or `2.1 s`.
pub(crate) fn latency(time: Duration) -> String {
    match time.as_millis() {
        ..10 => format!("{:.1} ms", time.as_secs_f64() * 1e3),
        millis @ 10..1000 => format!("{millis} ms"),
        1000..10_000 => format!("{:.1} s", time.as_secs_f64()),
        _ => span(time),
    }
}

/// Shortens an error for an alert.
pub(crate) fn excerpt(error: &str) -> String {
    const MAX_BYTES: usize = 500;
    let (kept, rest) = error.split_at(error.floor_char_boundary(MAX_BYTES));
    format!("{kept}{}", if rest.is_empty() { "" } else { "..." })
}

#[cfg(all(test, feature = "admin"))]
mod tests {
    use std::process::Command;

    use super::shell_word;

    #[test]
    fn a_shell_reads_any_word_as_it_was() {
        let (rng, parts) = (
            &mut fastrand::Rng::with_seed(130),
            "a7 é'\"\\`$!*\r\n\t\u{1b}\u{202e}\u{94d}",
        );
        let parts = Vec::from_iter(parts.chars());
        let word = |_| String::from_iter((0..rng.u8(..5)).map(|_| parts[rng.usize(..parts.len())]));
        let words = Vec::from_iter((0..500).map(word));
        let line = Vec::from_iter(words.iter().map(|it| shell_word(it))).join(" ");
        assert!(!line.contains(|c: char| c.is_control() || "`\u{202e}".contains(c)));
        let script = format!(r"printf '%s\0' {line}");
        let read = Command::new("bash").args(["-c", &script]).output().unwrap();
        assert_eq!(
            String::from_utf8(read.stdout).unwrap(),
            words.join("\0") + "\0"
        );
    }
}
