//! Errors about the option `consumer`.

use crate::tests::support::{ATTRIBUTE, PICK, PRODUCER_ID, assert_findings, assert_options};

const PERSISTED: &str =
    "write `consumer = \"billing\"`: the name is stored in the database, so it must be a literal";

const NEEDS_CONSUMER: &str = "`#[inbox_handler]` needs a consumer name";

#[test]
fn the_consumer_is_required() {
    assert_findings(
        "#[inbox_handler] async fn charge(order: O, tx: &mut Tx<Postgres>) -> Result<(), E> {}",
        &[(
            NEEDS_CONSUMER,
            "write `#[inbox_handler(consumer = \"billing\")]`; the name is stored with every claimed message",
            ATTRIBUTE,
        )],
    );
    assert_options(&[
        (
            r#"id = "message_id""#,
            &[(NEEDS_CONSUMER, r#"add `consumer = "..."`"#, ATTRIBUTE)],
        ),
        (
            r#"id = "offset""#,
            &[
                (
                    "`offset` cannot identify a message: it is a position in a log, which changes if the same message \
                     is published again",
                    PRODUCER_ID,
                    r#""offset""#,
                ),
                (NEEDS_CONSUMER, r#"add `consumer = "..."`"#, ATTRIBUTE),
            ],
        ),
    ]);
}

#[test]
fn consumer_names_are_checked() {
    let long = format!("\"{}\"", "x".repeat(300));
    assert_options(&[
        (
            r#"consumer = """#,
            &[("the consumer name is empty", PICK, r#""""#)],
        ),
        (
            r#"consumer = "  ""#,
            &[("the consumer name is blank", PICK, r#""  ""#)],
        ),
        (
            r#"consumer = " billing ""#,
            &[(
                "the consumer name starts or ends with white space",
                r#"write `"billing"`"#,
                r#"" billing ""#,
            )],
        ),
        (
            r#"consumer = "billing/eu é""#,
            &[(
                "the consumer name contains `/`",
                "use ASCII letters, digits, `_`, `-`, `.`, for example `\"billing-eu\"`",
                r#""billing/eu é""#,
            )],
        ),
        (
            r#"consumer = "bill\u{200b}ing""#,
            &[(
                r"the consumer name contains `\u{200b}`",
                "use ASCII letters, digits, `_`, `-`, `.`, for example `\"bill-ing\"`",
                r#""bill\u{200b}ing""#,
            )],
        ),
        (
            &format!("consumer = {long}"),
            &[(
                "the consumer name has 300 characters, at most 128 are allowed",
                "shorten it",
                &long,
            )],
        ),
    ]);
}

#[test]
fn a_consumer_is_a_string_literal() {
    assert_options(&[
        (
            "consumer = 42",
            &[(
                "`consumer` takes a string literal",
                r#"write `consumer = "42"`"#,
                "42",
            )],
        ),
        (
            "consumer = 'b'",
            &[(
                "`consumer` takes a string literal",
                r#"write `consumer = "b"`"#,
                "'b'",
            )],
        ),
        (
            "consumer = true",
            &[(
                "`consumer` takes a string literal",
                r#"write `consumer = "true"`"#,
                "true",
            )],
        ),
        (
            "consumer = NAME",
            &[(
                "`consumer` takes a string literal, not an expression",
                PERSISTED,
                "NAME",
            )],
        ),
        (
            r#"consumer = concat!("a", "b")"#,
            &[(
                "`consumer` takes a string literal, not an expression",
                PERSISTED,
                r#"concat!("a", "b")"#,
            )],
        ),
        (
            r#"consumer = b"x""#,
            &[(
                "`consumer` takes a string literal, found a byte string",
                "remove the `b`",
                r#"b"x""#,
            )],
        ),
        (
            r#"consumer = c"x""#,
            &[(
                "`consumer` takes a string literal, found a C string",
                "remove the `c`",
                r#"c"x""#,
            )],
        ),
        (
            r#"consumer = "billing"s"#,
            &[(
                "`consumer` takes a string literal without a suffix",
                "remove the `s`",
                r#""billing"s"#,
            )],
        ),
    ]);
}
