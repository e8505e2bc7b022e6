//! Errors about a list of options: its punctuation and unknown names.

use crate::tests::support::{OPTIONS, assert_further_options, assert_options, assert_values};

#[test]
fn options_are_written_with_an_equals_sign() {
    assert_values(
        r#"$, from = "a""#,
        &["on", "on ="],
        "`on` needs a value",
        r#"for example, `on = "OrderPlaced"`"#,
    );
    assert_values(
        "on = $",
        &["@", r#"["A" "B"]"#],
        "the value of `on` is malformed",
        r#"for example, `on = "OrderPlaced"`"#,
    );
    assert_values(
        "$",
        &[
            r#"on == "A""#,
            r#"on => "A""#,
            r#"on("A", "B")"#,
            r#"on: "A""#,
            "on:",
            r#"on "A""#,
        ],
        "`on` is written with `=`",
        r#"for example, `on = "OrderPlaced"`"#,
    );
    assert_values(
        "batch($)",
        &["max: 5", "max(5)"],
        "`max` is written with `=`",
        "for example, `max = 100`",
    );
    assert_values(
        "$",
        &[r#""billing""#, "42", "names::BILLING", "!on", "{ on }"],
        "expected `option = value`",
        r#"for example, `consumer = "billing"`"#,
    );
    assert_values(
        "batch($)",
        &["500"],
        "expected `option = value`",
        "for example, `batch(max = 100)`",
    );
}

#[test]
fn nested_options_are_written_in_parentheses() {
    assert_values(
        r#"$, from = "a""#,
        &[
            "batch",
            "batch =",
            "batch = 500",
            "batch 500",
            "batch = (max = 5)",
            "batch { max: 5 }",
        ],
        "`batch` is written with parentheses",
        "for example, `batch(max = 100)`",
    );
    assert_values(
        "$",
        &["retry = 3"],
        "`retry` is written with parentheses",
        r#"for example, `retry(first_delay = "200ms", max_delay = "5m")`"#,
    );
    assert_values(
        "$",
        &["batch()", r#"batch(linger = "5ms")"#],
        "`batch` needs `max`, the maximum number of messages per call",
        "for example, `batch(max = 100)`",
    );
    assert_values(
        "$",
        &["retry()"],
        "`retry` needs `first_delay` or `max_delay`, the delays between attempts",
        r#"for example, `retry(first_delay = "200ms", max_delay = "5m")`"#,
    );
}

#[test]
fn unknown_options_are_explained() {
    let unknown = "unknown option `$`";
    assert_values("$ = 5", &["colour", "a-b"], unknown, OPTIONS);
    // The nearest options would compile, and mean something else.
    assert_values(
        "$ = 5",
        &["in", "topic", "retries", "min_attempts"],
        unknown,
        OPTIONS,
    );
    assert_values(
        "$ = 5",
        &["max-attempts", "maxAttempts"],
        unknown,
        "did you mean `max_attempts`?",
    );
    assert_values(
        "$ = 5",
        &["bacth", "BATCH", "batch_size"],
        unknown,
        "did you mean `batch`?",
    );
    assert_values("$ = 5", &["type"], unknown, "did you mean `on`?");
    assert_values(
        "$ = 5",
        &["max", "linger"],
        unknown,
        "write it inside `batch(..)`",
    );
    assert_values(
        "batch($ = 5)",
        &["mx"],
        "unknown option `$` of `batch`",
        "did you mean `max`?",
    );
    assert_values(
        "retry($ = 5)",
        &["timeout", "retries", "min_delay"],
        "unknown option `$` of `retry`",
        "the options are `first_delay`, `max_delay`",
    );
}

#[test]
fn a_misspelled_consumer_is_not_also_missing() {
    assert_options(&[(
        r#"consumr = "x""#,
        &[(
            "unknown option `consumr`",
            "did you mean `consumer`?",
            "consumr",
        )],
    )]);
}

#[test]
fn an_option_is_given_once_and_separated_by_a_comma() {
    assert_values(
        r#"$ = "b""#,
        &["consumer", "r#consumer"],
        "`consumer` is given twice",
        "keep one",
    );
    assert_values(
        r#"on = "A" $, from = "a""#,
        &[r#""B""#, ";"],
        "expected `,`, found `$`",
        "separate options with commas",
    );
    assert_further_options(&[
        (
            "batch(max = 5), batch(max = 6)",
            &[("`batch` is given twice", "keep one", "batch")],
        ),
        (
            r#"on = "A", on = "B""#,
            &[(
                "`on` is given twice",
                r#"list the names: `on = ["..", ".."]`"#,
                "on",
            )],
        ),
        (
            "batch(max = 5, max = 6)",
            &[("`max` is given twice", "keep one", "max")],
        ),
        (
            r#"on = "A" from = "a""#,
            &[("expected `,` before `from`", "write `, from`", "from")],
        ),
        (
            "batch(, max = 5)",
            &[("expected an option before `,`", "remove the comma", ",")],
        ),
    ]);
}
