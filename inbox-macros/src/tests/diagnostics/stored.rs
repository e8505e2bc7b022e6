//! Errors about the options `mode`, `after_dead_letter`, `missing_key` and `not_before`.

use crate::tests::support::{assert_further_options, assert_values};

#[test]
fn a_rate_limit_and_a_schedule_are_sent_to_the_builder() {
    let help = "declare the limit with the builder's `.rate_limit(name, rate)`, and make the call in \
                `steps.limited(name).run(..)`";
    assert_values(
        r#"$ = "10/s""#,
        &["rate_limit", "throttle"],
        "unknown option `$`",
        help,
    );
    let help = "add the schedule as a source with the builder's `.source(source, Cron::new(name, expression))`, and \
                name that source in `from`";
    assert_values(
        r#"$ = "@daily""#,
        &["cron", "schedule"],
        "unknown option `$`",
        help,
    );
}

#[test]
fn a_hook_in_the_attribute_is_sent_to_the_handler() {
    let help = "to run a function for a dead letter, register `name::handler().dead_letter_hook(..)`; \
                `after_dead_letter` only sets whether its ordering key is blocked";
    let options = ["on_dead_letter", "dead_letter_hook"];
    assert_values("$ = my_hook", &options, "unknown option `$`", help);
    assert_values(
        "after_dead_letter = $",
        &["my_hook"],
        r#"`after_dead_letter` takes `"block"` or `"continue"`"#,
        help,
    );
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
            r#"mode = "inline", not_before = "header:due""#,
            &[(
                "`not_before` has no effect on an inline handler",
                r#"write `mode = "stored"`, or remove `not_before`"#,
                "not_before",
            )],
        ),
        (
            r#"order_by = "key", after_dead_letter = "continue", missing_key = "unordered""#,
            &[],
        ),
        (
            r#"missing_key = "unordered""#,
            &[(
                "`missing_key` has no effect without `order_by`: no message waits for another",
                "add `order_by` with the place of the ordering key, or remove `missing_key`",
                "missing_key",
            )],
        ),
        (
            r#"mode = "stored", after_dead_letter = "continue""#,
            &[(
                "`after_dead_letter` has no effect without `order_by`: no message waits for another",
                "add `order_by` with the place of the ordering key, or remove `after_dead_letter`",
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
