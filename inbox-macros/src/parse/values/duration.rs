//! Durations: a whole number and a unit.

use super::literal;
use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use std::borrow::Cow;
use std::time::Duration;
use syn::{Expr, Lit};

/// The valid range of a duration option, and the texts of its errors.
pub(crate) struct Limits {
    max: Duration,
    /// The error for a duration above `max`.
    longer: &'static str,
    /// The unit to suggest if none was written.
    unit: &'static str,
    /// A typical value.
    example: &'static str,
    /// Formats the error for a zero duration.
    zero: fn(&str) -> String,
    /// The suggestion for a zero duration.
    instead_of_zero: &'static str,
}

pub(crate) const TIMEOUT: Limits = Limits {
    max: Duration::from_secs(12 * 60 * 60),
    longer: "is longer than a handler may run: at most `12h`",
    unit: "s",
    example: "30s",
    zero: |given| format!("a timeout of `{given}` would cancel every attempt immediately"),
    instead_of_zero: r#"`timeout = "30s"`"#,
};

pub(crate) const LINGER: Limits = Limits {
    max: Duration::from_secs(10),
    longer: "is longer than a batch may wait: at most `10s`",
    unit: "ms",
    example: "5ms",
    zero: |given| format!("a linger of `{given}` has no effect"),
    instead_of_zero: "remove `linger`",
};

pub(crate) const FIRST_DELAY: Limits = Limits {
    max: DELAY_LIMIT,
    longer: "is longer than a message may wait: at most `24h`",
    unit: "ms",
    example: "200ms",
    zero: |given| format!("a first delay of `{given}` would make every retry delay zero"),
    instead_of_zero: r#"`first = "200ms"`"#,
};

pub(crate) const MAX_DELAY: Limits = Limits {
    max: DELAY_LIMIT,
    longer: "is longer than a message may wait: at most `24h`",
    unit: "s",
    example: "5m",
    zero: |given| format!("a maximum delay of `{given}` would make every retry delay zero"),
    instead_of_zero: r#"`max_delay = "5m"`"#,
};

const DELAY_LIMIT: Duration = Duration::from_secs(24 * 60 * 60);

const UNITS: [(&str, u64); 4] = [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000)];

/// Returns the milliseconds of a unit in any common spelling, including units that the attribute does not accept.
fn spelled_unit(unit: &str) -> Option<u64> {
    Some(match unit {
        "ms" | "msec" | "msecs" | "milli" | "millis" | "millisecond" | "milliseconds" => 1,
        "s" | "sec" | "secs" | "second" | "seconds" => 1_000,
        "m" | "min" | "mins" | "minute" | "minutes" => 60_000,
        "h" | "hr" | "hrs" | "hour" | "hours" => 3_600_000,
        "d" | "day" | "days" => 86_400_000,
        "w" | "week" | "weeks" => 604_800_000,
        _ => return None,
    })
}

pub(crate) fn read(
    option: &AttrOption,
    value: &Expr,
    limits: &Limits,
) -> Result<Duration, Diagnostic> {
    let name = option.name;
    let write = |text: Option<&str>| format!("`{name} = \"{}\"`", text.unwrap_or(limits.example));
    let zero = |given: &str| {
        Diagnostic::new(value, (limits.zero)(&given.escape_debug().to_string()))
            .help(limits.instead_of_zero)
    };
    let number = match literal::literal(value) {
        Some(Lit::Int(number)) => Some(number.to_string()),
        Some(Lit::Float(number)) => Some(number.to_string()),
        _ => None,
    };
    if let Some(number) = number {
        let number = number.replace('_', "");
        let has_unit = number.ends_with(char::is_alphabetic);
        let (what, given) = if has_unit {
            (
                format!("`{name}` takes a string literal"),
                Cow::Borrowed(&*number),
            )
        } else {
            (
                format!("durations need a unit, found `{number}`"),
                Cow::Owned(format!("{number}{}", limits.unit)),
            )
        };
        if in_millis(&given) == Some(0) {
            return Err(zero(&number));
        }
        return Err(Diagnostic::new(value, what).help(write(meant(&given, limits).as_deref())));
    }
    let text = literal::string(option, value, &format!("write {}", write(None)))?;
    let given = text.value();
    match duration(&given, limits) {
        Ok(Duration::ZERO) => Err(zero(&given)),
        Ok(duration) => Ok(duration),
        Err(what) => {
            let with_unit = || meant(&format!("{given}{}", limits.unit), limits);
            let instead = meant(&given, limits).or_else(with_unit);
            Err(Diagnostic::new(&text, what).help(write(instead.as_deref())))
        }
    }
}

fn duration(given: &str, limits: &Limits) -> Result<Duration, String> {
    let shown = given.escape_debug();
    let compact: String = given
        .chars()
        .filter(|letter| !letter.is_whitespace())
        .collect();
    let (digits, unit) = match compact.find(|letter: char| !letter.is_ascii_digit()) {
        Some(end) => compact.split_at(end),
        None => (compact.as_str(), ""),
    };
    if compact.is_empty() {
        return Err("the duration is empty".to_owned());
    }
    if digits.is_empty() || unit.starts_with(['.', ',']) {
        return Err(format!(
            "a duration is a whole number and a unit, found `{shown}`"
        ));
    }
    if unit.is_empty() {
        return Err(format!("durations need a unit, found `{shown}`"));
    }
    let too_long = || format!("`{shown}` {}", limits.longer);
    let Some((_, millis)) = UNITS.into_iter().find(|(name, _)| *name == unit) else {
        return Err(match in_millis(&compact) {
            Some(millis) if Duration::from_millis(millis) > limits.max => too_long(),
            _ if unit.contains(|letter: char| letter.is_ascii_digit()) => {
                format!("a duration is one number and one unit, found `{shown}`")
            }
            _ => format!(
                "unknown unit `{}` in `{shown}`: the units are `ms`, `s`, `m`, `h`",
                unit.escape_debug()
            ),
        });
    };
    if compact != given {
        return Err(format!("a duration has no white space, found `{shown}`"));
    }
    let duration = digits
        .parse::<u64>()
        .ok()
        .and_then(|number| number.checked_mul(millis))
        .map(Duration::from_millis);
    match duration {
        Some(duration) if duration <= limits.max => Ok(duration),
        _ => Err(too_long()),
    }
}

/// Suggests a valid duration for an invalid one, if the intent can be guessed.
pub(crate) fn meant(given: &str, limits: &Limits) -> Option<String> {
    let digits = given.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let is_huge = digits.len() > 15 && digits.bytes().all(|digit| digit.is_ascii_digit());
    let millis = if is_huge { u64::MAX } else { in_millis(given)? };
    let max = u64::try_from(limits.max.as_millis()).unwrap_or(u64::MAX);
    match millis.min(max) {
        0 => None,
        millis => UNITS
            .into_iter()
            .rev()
            .find(|(_, unit)| millis % unit == 0)
            .map(|(name, unit)| format!("{}{name}", millis / unit)),
    }
}

/// Reads `1.5s`, `1m 30s`, `5 minutes`.
fn in_millis(given: &str) -> Option<u64> {
    let mut sum: u64 = 0;
    let mut rest = given.trim();
    while !rest.is_empty() {
        let is_number = |letter: char| letter.is_ascii_digit() || matches!(letter, '.' | ',' | '_');
        let (number, behind) = rest.split_at(rest.find(|letter| !is_number(letter))?);
        let behind = behind.trim_start();
        let end = behind
            .find(|letter: char| !letter.is_alphabetic())
            .unwrap_or(behind.len());
        let (unit, behind) = behind.split_at(end);
        let millis = spelled_unit(&unit.to_lowercase())?;
        sum = sum.checked_add(product(number, millis)?)?;
        rest = behind.trim_start();
    }
    Some(sum)
}

/// Multiplies a decimal number such as `1.5` by a unit.
fn product(number: &str, unit: u64) -> Option<u64> {
    let number = number.replace('_', "");
    let (whole, fraction) = number.split_once(['.', ',']).unwrap_or((&number, "0"));
    let shift = 10_u64.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    let fraction = fraction.parse::<u64>().ok()?.checked_mul(unit)? / shift;
    whole
        .parse::<u64>()
        .ok()?
        .checked_mul(unit)?
        .checked_add(fraction)
}
