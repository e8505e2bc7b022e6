//! Errors about the option `consumer`.

use crate::tests::support::{ATTRIBUTE, PICK, PRODUCER_ID, assert_findings, assert_options};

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
            r#"consumer = "billing/eu é""#,
            &[(
                "the consumer name contains `/`",
                "use ASCII letters, digits, `_`, `-` and `.`",
                r#""billing/eu é""#,
            )],
        ),
        (
            r#"consumer = "bill\u{200b}ing""#,
            &[(
                r"the consumer name contains `\u{200b}`",
                "use ASCII letters, digits, `_`, `-` and `.`",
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
