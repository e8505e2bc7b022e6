//! Errors about the list of options: its punctuation and unknown names.

use crate::tests::support::{OPTIONS, assert_findings, assert_options};

#[test]
fn options_are_written_with_an_equals_sign() {
    assert_options(&[
        (
            "consumer",
            &[(
                "`consumer` needs a value",
                r#"`consumer = "billing"`"#,
                "consumer",
            )],
        ),
        (
            "consumer =",
            &[(
                "`consumer` needs a value",
                r#"`consumer = "billing"`"#,
                "consumer =",
            )],
        ),
        (
            r#"consumer = , id = "message_id""#,
            &[(
                "`consumer` needs a value",
                r#"`consumer = "billing"`"#,
                "consumer =",
            )],
        ),
        (
            "consumer = @",
            &[("`consumer` needs a value", r#"`consumer = "billing"`"#, "@")],
        ),
        (
            "consumer == \"x\"",
            &[(
                "`consumer` is written with `=`",
                r#"`consumer = "x"`"#,
                "==",
            )],
        ),
        (
            "consumer => \"x\"",
            &[(
                "`consumer` is written with `=`",
                r#"`consumer = "x"`"#,
                "=>",
            )],
        ),
        (
            r#"consumer("billing")"#,
            &[(
                "`consumer` is written with `=`",
                r#"`consumer = "billing"`"#,
                r#"("billing")"#,
            )],
        ),
        (
            r#"consumer: "x""#,
            &[("`consumer` is written with `=`", r#"`consumer = "x"`"#, ":")],
        ),
        (
            "consumer: ",
            &[(
                "`consumer` is written with `=`",
                r#"`consumer = "billing"`"#,
                ":",
            )],
        ),
        (
            r#"consumer "x""#,
            &[(
                "`consumer` is written with `=`",
                r#"`consumer = "x"`"#,
                r#""x""#,
            )],
        ),
        (
            r#"consumer = "x", max_attempts(3)"#,
            &[(
                "`max_attempts` is written with `=`",
                "`max_attempts = 3`",
                "(3)",
            )],
        ),
        (
            r#""billing""#,
            &[(
                "expected `option = value`, found a string",
                r#"`consumer = "billing"`"#,
                r#""billing""#,
            )],
        ),
        (
            "42",
            &[(
                "expected `option = value`, found a number",
                r#"`consumer = "billing"`"#,
                "42",
            )],
        ),
        (
            r#"consumer = "x", "y""#,
            &[(
                "expected `option = value`, found a string",
                "remove it, or say which option it is",
                r#""y""#,
            )],
        ),
        (
            "names::BILLING",
            &[(
                "expected `option = value`, found a path",
                r#"`consumer = "billing"`"#,
                "names::BILLING",
            )],
        ),
        (
            r#", consumer = "billing""#,
            &[("expected an option before `,`", "remove the comma", ",")],
        ),
        (
            r#"consumer = "billing",, id = "message_id""#,
            &[("expected an option before `,`", "remove the comma", ",")],
        ),
    ]);
}

#[test]
fn unknown_options_are_explained() {
    let of_builder = r#"the subscription belongs to the inbox builder; use `consumer = "..."`, and `from = "..."` to name one of several sources"#;
    let consumer = r#"use `consumer = "billing"`"#;
    assert_options(&[
        (
            r#"consumr = "x""#,
            &[(
                "unknown option `consumr`",
                "did you mean `consumer`?",
                "consumr",
            )],
        ),
        (
            r#"queue = "x""#,
            &[("unknown option `queue`", of_builder, "queue")],
        ),
        (
            r#"topic = "x""#,
            &[("unknown option `topic`", of_builder, "topic")],
        ),
        (
            r#"name = "x""#,
            &[("unknown option `name`", consumer, "name")],
        ),
        (
            r#"group("x")"#,
            &[("unknown option `group`", consumer, "group")],
        ),
        (
            r#"colour = "x""#,
            &[("unknown option `colour`", OPTIONS, "colour")],
        ),
        (
            r#"colour"#,
            &[("unknown option `colour`", OPTIONS, "colour")],
        ),
        (
            r#"consumer = "x", idd = "message_id", retries = 3, type = "X""#,
            &[
                ("unknown option `idd`", "did you mean `id`?", "idd"),
                (
                    "unknown option `retries`",
                    "use `max_attempts = 5`",
                    "retries",
                ),
                (
                    "unknown option `type`",
                    r#"use `on = "OrderPlaced"`"#,
                    "type",
                ),
            ],
        ),
        (
            r#"Consumer = "x""#,
            &[(
                "unknown option `Consumer`",
                "did you mean `consumer`?",
                "Consumer",
            )],
        ),
        (
            r#"consumer = "x", max-attempts = 3, maxAttempts = 3, Timeout = "1s""#,
            &[
                (
                    "unknown option `max-attempts`",
                    "did you mean `max_attempts`?",
                    "max-attempts",
                ),
                (
                    "unknown option `maxAttempts`",
                    "did you mean `max_attempts`?",
                    "maxAttempts",
                ),
                (
                    "unknown option `Timeout`",
                    "did you mean `timeout`?",
                    "Timeout",
                ),
            ],
        ),
        (
            r#"consumer = "x", dedup-key = "message_id", concurrency = 4, a-b-"#,
            &[
                (
                    "unknown option `dedup-key`",
                    r#"use `id = "message_id"`"#,
                    "dedup-key",
                ),
                (
                    "unknown option `concurrency`",
                    "this belongs to the inbox builder: `.concurrency(4)`",
                    "concurrency",
                ),
                ("unknown option `a-b`", OPTIONS, "a-b"),
            ],
        ),
    ]);
}

#[test]
fn an_option_is_given_once_and_separated_by_a_comma() {
    let source =
        r#"#[inbox_handler(consumer = "a", consumer = "b")] async fn f(m: M, tx: &mut T) -> R {}"#;
    assert_findings(
        source,
        &[("`consumer` is given twice", "keep one", "consumer")],
    );
    assert_options(&[
        (
            r#"consumer = "a" id = "message_id""#,
            &[("expected `,` before `id`", "write `, id`", "id")],
        ),
        (
            r#"consumer = "a" "b", id = "message_id""#,
            &[(
                "expected `,`, found `\"b\"`",
                "remove `\"b\"`, or write `, option = value`",
                r#""b""#,
            )],
        ),
        (
            r#"consumer = "a"; id = "message_id""#,
            &[("expected `,`, found `;`", "write `,`", ";")],
        ),
        (
            r#"consumer = "a", on = "", on = "B""#,
            &[
                (
                    "`on` has an empty name",
                    r#"write `on = "OrderPlaced"`, or remove the option for every message from its sources"#,
                    r#""""#,
                ),
                ("`on` is given twice", "keep one", "on"),
            ],
        ),
    ]);
}

#[test]
fn synonyms_for_ordering_batch_and_transaction_options_get_suggestions() {
    for (words, help) in [
        (
            "ordered_by order partition_by partition_key group_by ordering_key affinity shard_by orderBy",
            r#"use `order_by = "payload:/account"`"#,
        ),
        (
            "batch_size max_batch bulk chunk max_batch_size maxBatchSize",
            "use `batch(max = 100)`",
        ),
        ("max Max", "write it as `batch(max = 100)`"),
        ("linger", "write it as `batch(max = 100, linger = \"5ms\")`"),
        ("orderby order_bye", "did you mean `order_by`?"),
        ("bacth Batch", "did you mean `batch`?"),
    ] {
        for word in words.split(' ') {
            let help = match word {
                "orderBy" => "did you mean `order_by`?",
                _ => help,
            };
            assert_options(&[(
                &format!("consumer = \"x\", {word} = 5"),
                &[(&format!("unknown option `{word}`"), help, word)],
            )]);
        }
    }
    assert_options(&[
        (
            r#"consumer = "x", routing_key = "a""#,
            &[(
                "unknown option `routing_key`",
                r#"the subscription belongs to the inbox builder; use `consumer = "..."`, and `from = "..."` to name one of several sources"#,
                "routing_key",
            )],
        ),
        (
            r#"consumer = "x", idempotency_key = "a""#,
            &[(
                "unknown option `idempotency_key`",
                r#"use `id = "message_id"`"#,
                "idempotency_key",
            )],
        ),
    ]);
}

#[test]
fn synonyms_for_retry_options_get_suggestions() {
    for (words, help) in [
        (
            "retries max_retries maxRetries tries",
            "use `max_attempts = 5`",
        ),
        (
            "backoff retry_policy retryDelay delay longest",
            "use `retry(first = \"200ms\", max_delay = \"5m\")`",
        ),
        ("first", "write it as `retry(first = \"200ms\")`"),
        ("max_delay", "write it as `retry(max_delay = \"5m\")`"),
        ("rerty Retry", "did you mean `retry`?"),
    ] {
        for word in words.split(' ') {
            assert_options(&[(
                &format!("consumer = \"x\", {word} = 5"),
                &[(&format!("unknown option `{word}`"), help, word)],
            )]);
        }
    }
}
