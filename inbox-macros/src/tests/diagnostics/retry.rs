//! Errors about the options `retry` and `max_attempts`.

use crate::tests::support::{assert_further_options, assert_options};

#[test]
fn a_retry_has_its_delays_in_parentheses() {
    let written = "`retry` is written with parentheses";
    let needs = "`retry` needs `first` or `max_delay`, the delays between attempts";
    let example = "`retry(first = \"200ms\", max_delay = \"5m\")`";
    let attempts =
        "`max_attempts = 3`; the delays are `retry(first = \"200ms\", max_delay = \"5m\")`";
    assert_further_options(&[
        ("retry(first = \"200ms\")", &[]),
        ("retry(max_delay = \"24h\",)", &[]),
        ("retry(max_delay = \"200ms\", first = \"200ms\")", &[]),
        ("retry", &[(written, example, "retry")]),
        ("retry = 3", &[(written, attempts, "=")]),
        ("retry 3", &[(written, attempts, "3")]),
        ("retry =", &[(written, example, "=")]),
        ("retry = true", &[(written, example, "=")]),
        ("retry = POLICY", &[(written, example, "=")]),
        (
            "retry = \"5 seconds\"",
            &[(written, "`retry(first = \"5s\")`", "=")],
        ),
        ("retry: \"often\"", &[(written, example, ":")]),
        (
            "retry = (max_delay = \"5m\")",
            &[(written, "`retry(max_delay = \"5m\")`", "=")],
        ),
        (
            "retry { first = \"1s\" }",
            &[(written, "`retry(first = \"1s\")`", "{ first = \"1s\" }")],
        ),
        ("retry()", &[(needs, example, "retry()")]),
        (
            "retry(first = \"1s\"), retry(max_delay = \"1m\")",
            &[("`retry` is given twice", "keep one", "retry")],
        ),
    ]);
}

#[test]
fn the_delays_of_a_retry_are_checked_like_the_other_options() {
    let unknown = |name: &str| format!("unknown option `{name}` of `retry`");
    let (first, max_delay) = ("use `first = \"200ms\"`", "use `max_delay = \"5m\"`");
    assert_further_options(&[
        (
            "retry(\"1s\")",
            &[(
                "expected `option = value`, found a string",
                "`first = \"1s\"`",
                "\"1s\"",
            )],
        ),
        (
            "retry(3)",
            &[(
                "expected `option = value`, found a number",
                "write `max_attempts = 3` after the parentheses, and `first = \"200ms\"` in them",
                "3",
            )],
        ),
        (
            "retry(first = \"1s\", \"5m\")",
            &[(
                "expected `option = value`, found a string",
                "remove it, or say which option it is",
                "\"5m\"",
            )],
        ),
        (
            "retry(first)",
            &[("`first` needs a value", "`first = \"200ms\"`", "first")],
        ),
        (
            "retry(max_delay: \"5m\")",
            &[(
                "`max_delay` is written with `=`",
                "`max_delay = \"5m\"`",
                ":",
            )],
        ),
        (
            "retry(delay = \"1s\")",
            &[(&unknown("delay"), first, "delay")],
        ),
        ("retry(min = \"1s\")", &[(&unknown("min"), first, "min")]),
        (
            "retry(max = \"1s\")",
            &[(&unknown("max"), max_delay, "max")],
        ),
        (
            "retry(max = 7)",
            &[(
                &unknown("max"),
                "for the number of attempts write `max_attempts = 7`, outside of `retry(..)`",
                "max",
            )],
        ),
        (
            "retry(maxWait = \"1s\")",
            &[(&unknown("maxWait"), max_delay, "maxWait")],
        ),
        (
            "retry(frist = \"1s\")",
            &[(&unknown("frist"), "did you mean `first`?", "frist")],
        ),
        (
            "retry(first = \"1s\", attempts = 5)",
            &[(
                &unknown("attempts"),
                "write it after the parentheses: `, max_attempts = 5`",
                "attempts",
            )],
        ),
        (
            "retry(first = \"1s\", timeout = \"5s\")",
            &[(
                &unknown("timeout"),
                "write it after the parentheses: `, timeout = \"30s\"`",
                "timeout",
            )],
        ),
        (
            "retry(retry = \"1s\")",
            &[(
                &unknown("retry"),
                "the options are `first`, `max_delay`",
                "retry",
            )],
        ),
        (
            "retry(first = \"1s\" max_delay = \"5m\")",
            &[(
                "expected `,` before `max_delay`",
                "write `, max_delay`",
                "max_delay",
            )],
        ),
        (
            "retry(first = \"1s\", first = \"2s\")",
            &[("`first` is given twice", "keep one", "first")],
        ),
    ]);
}

#[test]
fn the_delays_of_a_retry_are_bounded() {
    for (part, value, headline, help) in [
        (
            "first",
            "200",
            "durations need a unit, found `200`",
            "`first = \"200ms\"`",
        ),
        (
            "max_delay",
            "\"300\"",
            "durations need a unit, found `300`",
            "`max_delay = \"5m\"`",
        ),
        (
            "first",
            "\"0s\"",
            "a first delay of `0s` would make every retry delay zero",
            "`first = \"200ms\"`",
        ),
        (
            "max_delay",
            "0",
            "a maximum delay of `0` would make every retry delay zero",
            "`max_delay = \"5m\"`",
        ),
        (
            "first",
            "\"25h\"",
            "`25h` is longer than a message may wait: at most `24h`",
            "`first = \"24h\"`",
        ),
        (
            "max_delay",
            "\"2 days\"",
            "`2 days` is longer than a message may wait: at most `24h`",
            "`max_delay = \"24h\"`",
        ),
        (
            "max_delay",
            "\"1d\"",
            "unknown unit `d` in `1d`: the units are `ms`, `s`, `m`, `h`",
            "`max_delay = \"24h\"`",
        ),
        (
            "first",
            "DELAY",
            "`first` takes a string literal, not an expression",
            "write `first = \"200ms\"`",
        ),
    ] {
        assert_further_options(&[(
            &format!("retry({part} = {value})"),
            &[(headline, help, value)],
        )]);
    }
    let longer = "the first delay of `10m` is longer than the maximum, `300s`";
    let help = "write `max_delay = \"10m\"`, or a shorter `first`";
    assert_further_options(&[
        (
            "retry(first = \"10m\", max_delay = \"300s\")",
            &[(longer, help, "\"10m\"")],
        ),
        (
            "retry(max_delay = \"300s\", first = \"10m\"), timeout = 5",
            &[
                (longer, help, "\"10m\""),
                (
                    "durations need a unit, found `5`",
                    "`timeout = \"5s\"`",
                    "5",
                ),
            ],
        ),
        // An invalid delay is not compared with the other one.
        (
            "retry(first = \"10m\", max_delay = \"0s\")",
            &[(
                "a maximum delay of `0s` would make every retry delay zero",
                "`max_delay = \"5m\"`",
                "\"0s\"",
            )],
        ),
    ]);
}

#[test]
fn the_number_of_attempts_is_checked() {
    for (value, headline, help) in [
        (
            "0",
            "`max_attempts = 0` would never run the handler",
            "write `max_attempts = 1` to dead-letter a message after its first failure",
        ),
        (
            "1001",
            "`max_attempts` is at most 1000, found 1001",
            "write `max_attempts = 1000`",
        ),
        (
            "99999999999999999999",
            "`max_attempts` is at most 1000, found 99999999999999999999",
            "write `max_attempts = 1000`",
        ),
        (
            "\"5\"",
            "`max_attempts` takes a whole number, found a string",
            "write `max_attempts = 5`",
        ),
        (
            "5u8",
            "`max_attempts` takes a plain whole number",
            "write `max_attempts = 5`",
        ),
        (
            "-1",
            "`max_attempts` takes a whole number, 1 or more",
            "write `max_attempts = 5`",
        ),
        (
            "1.5",
            "`max_attempts` takes a whole number, 1 or more",
            "write `max_attempts = 5`",
        ),
        (
            "MANY",
            "`max_attempts` takes a whole number, 1 or more",
            "write `max_attempts = 5`",
        ),
    ] {
        assert_options(&[(
            &format!("consumer = \"x\", max_attempts = {value}"),
            &[(headline, help, value)],
        )]);
    }
}
