//! Errors about the options `mode`, `after_dead_letter` and `not_before`.

use crate::tests::support::assert_further_options;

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
            r#"mode = "inline", after_dead_letter = "block", not_before = "header:due""#,
            &[(
                "`after_dead_letter` has no effect on an inline handler",
                r#"write `mode = "stored"`, or remove `after_dead_letter`"#,
                "after_dead_letter",
            )],
        ),
        (
            r#"mode = "stored", after_dead_letter = "continue""#,
            &[(
                "`after_dead_letter` has no effect without `order_by`: no message waits for another",
                r#"add `order_by = "payload:/account"`, or remove `after_dead_letter`"#,
                "after_dead_letter",
            )],
        ),
        // A misspelled option is not also reported as missing.
        (
            r#"mod = "stored", not_before = "header:due""#,
            &[("unknown option `mod`", "did you mean `mode`?", "mod")],
        ),
        (
            r#"mode = "stored", orderby = "key", after_dead_letter = "block""#,
            &[(
                "unknown option `orderby`",
                "did you mean `order_by`?",
                "orderby",
            )],
        ),
    ]);
}
