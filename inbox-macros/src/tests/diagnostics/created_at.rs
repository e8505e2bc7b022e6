//! Errors about the option `created_at`.

use crate::tests::support::assert_options;

fn assert_error(value: &str, headline: &str, help: &str) {
    let options = format!("consumer = \"x\", created_at = {value}");
    assert_options(&[(&options, &[(headline, help, value)])]);
}

#[test]
fn broker_timestamps_are_rejected() {
    let help = r#"use a time that is the same in every copy, e.g. `created_at = "id"` for a UUIDv7 or ULID"#;
    for (prefix, name, why) in [
        ("", "timestamp", "it is the time of sending"),
        ("header:", "webhook-timestamp", "it is the time of sending"),
        ("", "SentTimestamp", "the broker sets it"),
        ("header:", "timestamp_in_ms", "the broker sets it"),
    ] {
        let headline = format!(
            "`{name}` cannot be a creation time: {why}, so it changes when the producer retries"
        );
        assert_error(&format!("\"{prefix}{name}\""), &headline, help);
    }
    assert_options(&[(r#"consumer = "x", created_at = "payload:/timestamp""#, &[])]);
}

#[test]
fn an_unknown_source_gets_a_suggestion() {
    for (given, meant) in [
        ("UUIDv7", "id"),
        ("message_id", "id"),
        ("cloud_event", "cloudevents"),
        ("outbox", "header:created-at"),
        ("x-created", "header:x-created"),
        ("/placed_at", "payload:/placed_at"),
    ] {
        assert_error(
            &format!("{given:?}"),
            &format!("unknown time source `{given}`"),
            &format!("did you mean `{meant:?}`?"),
        );
    }
}

#[test]
fn a_time_source_has_one_of_four_forms() {
    let forms = r#"the time sources are `"id"`, `"cloudevents"`, `"header:NAME"`, `"payload:/json/pointer"`"#;
    for (value, headline, help) in [
        (r#""""#, "the time source is empty", forms),
        (r#""now""#, "unknown time source `now`", forms),
        (
            r#""header:""#,
            "`header:` needs a header name",
            r#"`created_at = "header:created-at"`"#,
        ),
        (
            r#""payload:at""#,
            "a JSON pointer starts with `/`, found `at`",
            r#"`created_at = "payload:/at"`"#,
        ),
        (
            "CreatedAt::CloudEvents",
            "`created_at` takes a string literal, not an expression",
            r#"write `created_at = "cloudevents"`"#,
        ),
    ] {
        assert_error(value, headline, help);
    }
}
