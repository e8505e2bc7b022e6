//! Errors about strings, names, durations, numbers, choices and paths.

use crate::tests::support::{assert_further_options, assert_strings, assert_values};

#[test]
fn a_string_is_a_plain_literal() {
    assert_values(
        "on = $",
        &[
            "1",
            "true",
            "'a'",
            r#"b"A""#,
            r#"c"A""#,
            r#""A"s"#,
            r#"("A", "B")"#,
        ],
        "`on` takes a string literal or a constant",
        r#"for example, `on = "OrderPlaced"`"#,
    );
    assert_values(
        r#"on = ["A", $]"#,
        &["1", r#"["B"]"#],
        "`on` takes a string literal or a constant",
        r#"for example, `on = "OrderPlaced"`"#,
    );
    assert_values(
        "timeout = $",
        &["30", "1.5", "30s", "Duration::from_secs(30)"],
        "`timeout` takes a string literal",
        r#"for example, `timeout = "30s"`"#,
    );
    assert_values(
        "id = $",
        &["order.event_id"],
        "`id` takes a string literal",
        r#"for example, `id = "payload:/event_id"`"#,
    );
}

#[test]
fn names_of_types_and_sources_are_checked() {
    assert_values(
        "on = $",
        &["[]"],
        "`on` is an empty list",
        r#"write `on = "OrderPlaced"`, or remove it for every message from its sources"#,
    );
    assert_strings(
        r#"from = ["a", $]"#,
        &["", " "],
        "`from` has an empty name",
        r#"write `from = "orders"`, or remove the option for every source"#,
    );
    assert_strings(
        r#"on = ["A", "B", $]"#,
        &["A"],
        "`on` lists `A` twice",
        "keep one",
    );
    assert_strings(
        "on = $",
        &["A ", " A"],
        "the name in `on` starts or ends with white space",
        r#"write `"A"`"#,
    );
    assert_strings(
        "on = $",
        &["*"],
        "`on` takes whole names, found the pattern `*`",
        "remove the option for every message from its sources",
    );
    assert_strings(
        "on = $",
        &["order.*"],
        "`on` takes whole names, found the pattern `order.*`",
        r#"list the names: `on = ["..", ".."]`"#,
    );
}

#[test]
fn a_duration_is_a_whole_number_and_a_unit() {
    assert_strings(
        "timeout = $",
        &[
            "",
            "30",
            "s",
            "-5s",
            "+5s",
            "1.5s",
            "30 s",
            "5M",
            "500us",
            "2d",
            "1m30s",
            "5µs",
            "99999999999999999999h",
        ],
        "`timeout` takes a whole number and a unit (`ms`, `s`, `m` or `h`), found `$`",
        r#"for example, `timeout = "30s"`"#,
    );
}

#[test]
fn durations_are_bounded() {
    assert_strings(
        "timeout = $",
        &["0s", "13h", "43200001ms", "9999999999999999h"],
        "`timeout` must be above zero and at most `12h`, found `$`",
        r#"for example, `timeout = "30s"`"#,
    );
    assert_strings(
        "retry(first_delay = $)",
        &["0s", "25h"],
        "`first_delay` must be above zero and at most `24h`, found `$`",
        r#"for example, `first_delay = "200ms"`"#,
    );
    assert_strings(
        "batch(max = 5, linger = $)",
        &["0ms", "11s"],
        "`linger` must be above zero and at most `10s`, found `$`",
        r#"for example, `linger = "5ms"`"#,
    );
}

#[test]
fn the_first_delay_is_at_most_the_maximum() {
    assert_further_options(&[(r#"retry(max_delay = "24h", first_delay = "24h",)"#, &[])]);
    assert_strings(
        r#"retry(first_delay = $, max_delay = "300s")"#,
        &["10m"],
        "the first delay of `10m` is longer than the maximum, `300s`",
        r#"write `max_delay = "10m"`, or a shorter `first_delay`"#,
    );
    // An invalid delay is not compared with the other one.
    assert_strings(
        r#"retry(first_delay = "10m", max_delay = $)"#,
        &["0s", "25h"],
        "`max_delay` must be above zero and at most `24h`, found `$`",
        r#"for example, `max_delay = "5m"`"#,
    );
}

#[test]
fn numbers_are_plain_and_bounded() {
    assert_values(
        "max_attempts = $",
        &[
            "0",
            "1001",
            "99999999999999999999",
            r#""5""#,
            "5u8",
            "-1",
            "1.5",
            "MANY",
            "2 + 3",
        ],
        "`max_attempts` takes a plain whole number from 1 to 1000",
        "for example, `max_attempts = 5`",
    );
    assert_values(
        "batch(max = $)",
        &["0", "10001"],
        "`max` takes a plain whole number from 1 to 10000",
        "for example, `max = 100`",
    );
    assert_values(
        "messages_per_transaction = $",
        &["0", "10001", "true"],
        "`messages_per_transaction` takes a plain whole number from 1 to 10000",
        "for example, `messages_per_transaction = 16`",
    );
}

#[test]
fn an_unknown_choice_gets_the_list_of_choices() {
    assert_strings(
        "isolation = $",
        &["", "snapshot", "read uncommitted", "READ COMMITTED"],
        "`isolation` cannot be `$`",
        r#"write one of `"read committed"`, `"repeatable read"`, `"serializable"`"#,
    );
    assert_strings(
        "mode = $",
        &["Store"],
        "`mode` cannot be `$`",
        r#"write one of `"inline"`, `"stored"`"#,
    );
    assert_strings(
        "after_dead_letter = $",
        &["skip"],
        "`after_dead_letter` cannot be `$`",
        r#"write one of `"block"`, `"continue"`"#,
    );
}

#[test]
fn the_crate_path_is_absolute() {
    assert_values(
        "crate = $",
        &[r#""self::x""#, r#""inbox""#, "super::x", "facade::inbox"],
        "the `crate` path must be absolute",
        "start with `::` or `crate::`",
    );
    assert_strings(
        "crate = $",
        &["a b"],
        "`a b` is not a path",
        r#"for example, `crate = "::inbox_core"`"#,
    );
    assert_strings(
        "crate = $",
        &["::a<T>"],
        "`::a<T>` is not a path",
        r#"for example, `crate = "::inbox_core"`"#,
    );
}
