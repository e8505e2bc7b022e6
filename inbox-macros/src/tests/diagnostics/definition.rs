//! Errors about a definition as a whole.

use crate::tests::support::{
    ATTRIBUTE, PICK, assert_batch_options, assert_findings, assert_items, assert_options,
    diagnostics,
};

#[test]
fn a_correct_definition_has_no_findings() {
    assert_options(&[
        (r#"consumer = "billing""#, &[]),
        (r#"consumer = "a.B-c_9","#, &[]),
        (
            r#"consumer = r"billing", on = "OrderPlaced", from = "orders""#,
            &[],
        ),
        (
            r#"consumer = "billing", on = ["OrderPlaced", "OrderChanged"], from = ["a", "b",]"#,
            &[],
        ),
        (r#"consumer = "billing", id = "message_id""#, &[]),
        (r#"consumer = "billing", id = "cloudevents""#, &[]),
        (r#"consumer = "billing", id = "header:x-event-id""#, &[]),
        (
            r#"consumer = "billing", id = "payload:/order/id~0a~1b""#,
            &[],
        ),
        (r#"consumer = "billing", id = "payload:/sequence""#, &[]),
        (r#"consumer = "billing", timeout = "1ms""#, &[]),
        (
            r#"consumer = "billing", timeout = "12h", max_attempts = 1000"#,
            &[],
        ),
        (
            r#"consumer = "billing", isolation = "serializable", crate = "::facade""#,
            &[],
        ),
        (
            r#"crate = crate::facade, consumer = "billing", isolation = "repeatable read""#,
            &[],
        ),
        (
            r#"crate = ::facade::inbox, consumer = "billing", max_attempts = 0x10"#,
            &[],
        ),
        (r#"consumer = "billing", order_by = "key""#, &[]),
        (
            r#"consumer = "billing", order_by = "header:x-account""#,
            &[],
        ),
        // A value that cannot be an id can still be an ordering key.
        (
            r#"consumer = "billing", order_by = "header:partition""#,
            &[],
        ),
        (
            r#"consumer = "billing", order_by = "payload:/order/account~1a", messages_per_transaction = 16"#,
            &[],
        ),
        (r#"consumer = "billing", messages_per_transaction = 1"#, &[]),
    ]);
    assert_batch_options(&[
        ("batch(max = 1)", &[]),
        (r#"batch(max = 10_000, linger = "10s",)"#, &[]),
        (
            r#"batch(linger = "1ms", max = 0x10), order_by = "key""#,
            &[],
        ),
    ]);
    assert_items(&[(
        "async fn f((a, _): M, mut tx: &mut Tx<Sqlite>, State(s): State<'_, A>) -> Outcome { loop {} }",
        &[],
    )]);
}

/// The mistakes that new users are most likely to make.
#[test]
fn wrong_use_is_one_error_at_its_token() {
    let item = "async fn charge(order: O, tx: &mut Tx<Postgres>) -> Result<(), E> { Ok(()) }";
    for (attribute, item, underlined) in [
        ("#[inbox_handler]", item, ATTRIBUTE),
        (r#"#[inbox_handler(consumer = "")]"#, item, r#""""#),
        ("#[inbox_handler(consumer = 5)]", item, "5"),
        (
            r#"#[inbox_handler(consumer = "billing", colour = "red")]"#,
            item,
            "colour",
        ),
        (
            r#"#[inbox_handler(consumer = "billing", id = "message_id", id = "cloudevents")]"#,
            item,
            "id",
        ),
        (
            r#"#[inbox_handler(consumer = "billing")]"#,
            "fn charge(order: O, tx: &mut Tx<Postgres>) -> Result<(), E> { Ok(()) }",
            "fn",
        ),
        (
            r#"#[inbox_handler(consumer = "billing")]"#,
            "async fn charge(&self, order: O, tx: &mut Tx<Postgres>) -> Result<(), E> { Ok(()) }",
            "&self",
        ),
        (
            r#"#[inbox_handler(consumer = "billing")]"#,
            "struct Charge;",
            "struct",
        ),
    ] {
        let found = diagnostics(&format!("{attribute} {item}"));
        let [(headline, help, at)] = found.as_slice() else {
            panic!("{attribute} {item}: {found:?}");
        };
        assert_eq!(at, underlined, "{attribute} {item}");
        assert!(!help.is_empty(), "{attribute} {item}: {headline}");
    }
}

#[test]
fn all_mistakes_are_reported_in_source_order() {
    assert_findings(
        r#"#[inbox_handler(consumer = "", mdoe = "x")] fn charge(order: &O, tx: Tx<Postgres>) {}"#,
        &[
            ("the consumer name is empty", PICK, r#""""#),
            ("unknown option `mdoe`", "did you mean `mode`?", "mdoe"),
            (
                "an inbox handler must be `async`",
                "`async fn charge(..)`",
                "fn",
            ),
            ("the message is passed by value", "remove the `&`", "&O"),
            (
                "the transaction must be borrowed: it is committed by the inbox after the handler returns",
                "`tx: &mut Tx<Postgres>`",
                "Tx<Postgres>",
            ),
            (
                "an inbox handler must return `Result<(), E>`",
                "add `-> Result<(), HandlerError>`; `Err` rolls the claim back",
                "charge",
            ),
        ],
    );
}

#[test]
fn a_function_has_one_handler_attribute() {
    let help = "one function serves one consumer; move the shared part to a plain function";
    let already = "`charge` already has `#[inbox_handler]`";
    assert_items(&[
        (
            r#"#[inbox_handler(consumer = "b")] async fn charge(m: M, tx: &mut T) -> R {}"#,
            &[(already, help, r#"#[inbox_handler(consumer = "b")]"#)],
        ),
        (
            "#[inbox_core::inbox_handler] async fn charge(m: M, tx: &mut T) -> R {}",
            &[(already, help, "#[inbox_core::inbox_handler]")],
        ),
    ]);
}

#[test]
fn syntax_errors_are_left_to_the_compiler() {
    for parameters in [
        "m: ",
        "m: M, tx: ",
        "m: , tx: &mut T",
        "m",
        "m: M, t",
        "m: M, tx: &mut T, s: ",
    ] {
        assert_items(&[(&format!("async fn charge({parameters}) -> R {{}}"), &[])]);
    }
    for item in [
        "async fn charge {}",
        "async fn charge",
        "async fn charge(m: M, tx: &new mut T) -> R {}",
        "async fn charge(m: M, tx: &mut ) -> R {}",
        "async fn charge(m: M, tx: &mut Tx<sqlx::>) -> R {}",
        "async fn charge(m: M, tx: &mut Tx<P) -> R {}",
        "async fn charge(m: M tx: &mut T) -> R {}",
        "async fn charge(m M, tx: &mut T) -> R {}",
        "async fn charge(m: M, tx: &mut T, n: u8 = 5) -> R {}",
        "async fn charge(type: M, tx: &mut T) -> R {}",
        "async fn charge(m: M, tx: &mut T) R {}",
        "async fn charge(m: M, tx: &mut T) -> {}",
        "async fn charge<T(m: M, tx: &mut T) -> R {}",
        "async fn (m: M, tx: &mut T) -> R {}",
        "async fn move(m: M, tx: &mut T) -> R {}",
        "async charge(m: M, tx: &mut T) -> R {}",
        "fn async charge(m: M, tx: &mut T) -> R {}",
        "unsafe async fn charge(m: M, tx: &mut T) -> R {}",
        "async safe fn charge(m: M, tx: &mut T) -> R {}",
        "const async fn charge(m: M, tx: &mut T) -> R {}",
        "async fn charge(m: _, tx: &mut T) -> R {}",
        "async fn charge(m: M, tx: &mut Tx<_>) -> R {}",
        "async fn charge(m: M, tx: &mut T) -> Result<(), _> {}",
        "async",
        "",
    ] {
        assert_items(&[(item, &[])]);
    }
}
