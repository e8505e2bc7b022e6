//! Errors about the option `created_at`.

use crate::tests::support::{assert_options, assert_strings};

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
        assert_strings(
            "created_at = $",
            &[&format!("{prefix}{name}")],
            &headline,
            help,
        );
    }
    assert_options(&[(r#"consumer = "x", created_at = "payload:/timestamp""#, &[])]);
}
