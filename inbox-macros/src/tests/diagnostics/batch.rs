//! Errors about batches and shared transactions.

use crate::tests::support::{assert_batch_options, assert_findings, assert_items, diagnostics};

#[test]
fn batches_and_steps_cannot_share_a_transaction() {
    assert_batch_options(&[(
        "messages_per_transaction = 16, batch(max = 5)",
        &[(
            "`messages_per_transaction` has no effect with `batch(..)`: each batch is one transaction",
            "remove `messages_per_transaction`, and set the size with `max`",
            "messages_per_transaction",
        )],
    )]);
    assert_findings(
        r#"#[inbox_handler(consumer = "x", messages_per_transaction = 16)]
        async fn pay(order: Order, steps: Steps<Postgres>) -> Result<(), E> { Ok(()) }"#,
        &[(
            "a handler with `Steps` cannot share a transaction: it begins its own after the last step",
            "remove `messages_per_transaction`",
            "messages_per_transaction",
        )],
    );
}

#[test]
fn a_batch_of_messages_is_no_list() {
    let takes =
        |found: &str| format!("a handler with `batch(..)` takes `Batch<M>`, found `{found}`");
    for (ty, help) in [
        ("Vec<OrderPlaced>", "write `Batch<OrderPlaced>`"),
        ("std::vec::Vec<OrderPlaced>", "write `Batch<OrderPlaced>`"),
        ("&[OrderPlaced]", "write `Batch<OrderPlaced>`"),
        ("&mut Vec<OrderPlaced>", "write `Batch<OrderPlaced>`"),
        ("[OrderPlaced; 8]", "write `Batch<OrderPlaced>`"),
        (
            "Vec<(u8, events::Order)>",
            "write `Batch<(u8, events::Order)>`",
        ),
    ] {
        assert_findings(
            &format!(
                "#[inbox_handler(consumer = \"x\", batch(max = 5))] async fn post(orders: {ty}, tx: &mut Tx<P>) -> R {{}}"
            ),
            &[(&takes(ty), help, ty)],
        );
    }
    for batch in ["batch(max = 5)", "batch = 5"] {
        let found = diagnostics(&format!(
            "#[inbox_handler(consumer = \"x\", {batch})] async fn post(orders: &Batch<M>, tx: &mut Tx<P>) -> R {{}}"
        ));
        assert!(
            found.contains(&(
                "the batch is passed by value".to_owned(),
                "remove the `&`".to_owned(),
                "&Batch<M>".to_owned()
            )),
            "{found:?}"
        );
    }
    // Without the option it is one message.
    assert_items(&[
        ("async fn f(m: Vec<M>, tx: &mut Tx<P>) -> R {}", &[]),
        ("async fn f(m: [M; 8], tx: &mut Tx<P>) -> R {}", &[]),
        ("async fn f(m: Batch<M>, tx: &mut Tx<P>) -> R {}", &[]),
        (
            "async fn f(m: &[M], tx: &mut Tx<P>) -> R {}",
            &[("the message is passed by value", "remove the `&`", "&[M]")],
        ),
    ]);
}
