//! Errors about the options `mode`, `on_dead_letter` and `not_before`.

use crate::tests::support::assert_further_options;

#[test]
fn an_invalid_value_gets_a_suggestion() {
    let places =
        r#"specify where to read the due time: `"header:NAME"` or `"payload:/json/pointer"`"#;
    for (option, headline, help) in [
        (
            r#"mode = "Store""#,
            r#"`mode` cannot be `"Store"`"#,
            r#"did you mean `"stored"`?"#,
        ),
        (
            r#"mode = """#,
            r#"`mode` cannot be `""`"#,
            r#"write `"inline"` or `"stored"`"#,
        ),
        (
            "mode = Mode::Inline",
            "`mode` takes a string literal, not an expression",
            r#"write `mode = "inline"`"#,
        ),
        (
            r#"on_dead_letter = "skip""#,
            r#"`on_dead_letter` cannot be `"skip"`"#,
            r#"did you mean `"continue"`?"#,
        ),
        (
            "on_dead_letter = continue",
            "`on_dead_letter` takes a string literal, not an expression",
            r#"write `"stop"` or `"continue"`"#,
        ),
        (
            r#"not_before = "5m""#,
            r#"`"5m"` is not a header or a JSON pointer"#,
            places,
        ),
        (
            r#"not_before = "x-due""#,
            r#"`"x-due"` is not a header or a JSON pointer"#,
            r#"did you mean `"header:x-due"`?"#,
        ),
        (
            r#"not_before = "header:""#,
            "`header:` needs a header name",
            r#"`not_before = "header:x-not-before"`"#,
        ),
        (
            r#"not_before = Payload("/due")"#,
            "`not_before` takes a string literal, not an expression",
            r#"write `not_before = "payload:/due"`"#,
        ),
    ] {
        let (_, value) = option.split_once(" = ").unwrap();
        assert_further_options(&[(option, &[(headline, help, value)])]);
    }
}

#[test]
fn an_option_without_effect_is_one_error() {
    assert_further_options(&[
        (r#"not_before = "header:due", mode = "stored""#, &[]),
        (
            r#"not_before = "header:due""#,
            &[(
                "`not_before` has no effect on an inline handler",
                r#"add `mode = "stored"`, or remove `not_before`"#,
                "not_before",
            )],
        ),
        (
            r#"mode = "inline", on_dead_letter = "stop", not_before = "header:due""#,
            &[(
                "`on_dead_letter` has no effect on an inline handler",
                r#"write `mode = "stored"`, or remove `on_dead_letter`"#,
                "on_dead_letter",
            )],
        ),
        (
            r#"mode = "stored", on_dead_letter = "continue""#,
            &[(
                "`on_dead_letter` has no effect without `order_by`: no message waits for another",
                r#"add `order_by = "payload:/account"`, or remove `on_dead_letter`"#,
                "on_dead_letter",
            )],
        ),
        // A misspelled option is not also reported as missing.
        (
            r#"stored, not_before = "header:due""#,
            &[(
                "unknown option `stored`",
                r#"use `mode = "stored"`"#,
                "stored",
            )],
        ),
        (
            r#"mode = "stored", orderby = "key", on_dead_letter = "stop""#,
            &[(
                "unknown option `orderby`",
                "did you mean `order_by`?",
                "orderby",
            )],
        ),
    ]);
}
