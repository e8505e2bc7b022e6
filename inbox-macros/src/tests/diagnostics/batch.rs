//! Errors about batches and shared transactions.

use crate::tests::support::{
    OPTIONS, assert_batch_options, assert_findings, assert_items, assert_options, diagnostics,
};

#[test]
fn a_batch_has_its_limits_in_parentheses() {
    let written = "`batch` is written with parentheses";
    let needs = "`batch` needs `max`, the maximum number of messages per call";
    let example = "`batch(max = 100)`";
    assert_batch_options(&[
        ("batch", &[(written, example, "batch")]),
        ("batch, timeout = \"5s\"", &[(written, example, "batch")]),
        ("batch = 500", &[(written, "`batch(max = 500)`", "=")]),
        ("batch = \"max = 5\"", &[(written, "`batch(max = 5)`", "=")]),
        ("batch = \"5\"", &[(written, "`batch(max = 5)`", "=")]),
        ("batch = (max = 5)", &[(written, "`batch(max = 5)`", "=")]),
        ("batch = true", &[(written, example, "=")]),
        ("batch = SIZE", &[(written, example, "=")]),
        ("batch =", &[(written, example, "=")]),
        ("batch: 500", &[(written, "`batch(max = 500)`", ":")]),
        ("batch 500", &[(written, "`batch(max = 500)`", "500")]),
        (
            "batch[max = 5]",
            &[(written, "`batch(max = 5)`", "[max = 5]")],
        ),
        ("batch { max: 5 }", &[(written, example, "{ max: 5 }")]),
        ("batch()", &[(needs, example, "batch()")]),
        (
            "batch(linger = \"5ms\")",
            &[(needs, "add `max = 100`", "batch(linger = \"5ms\")")],
        ),
        (
            "batch(max = 5), batch(max = 6)",
            &[("`batch` is given twice", "keep one", "batch")],
        ),
        (
            "batch(max = 5) 6",
            &[(
                "expected `,`, found `6`",
                "remove `6`, or write `, option = value`",
                "6",
            )],
        ),
    ]);
}

#[test]
fn the_options_of_a_batch_are_checked_like_the_others() {
    let max = "use `max = 100`";
    let unknown = |name: &str| format!("unknown option `{name}` of `batch`");
    assert_batch_options(&[
        (
            "batch(500)",
            &[(
                "expected `option = value`, found a number",
                "`max = 500`",
                "500",
            )],
        ),
        (
            "batch(\"500\")",
            &[(
                "expected `option = value`, found a string",
                "`max = 100`",
                "\"500\"",
            )],
        ),
        (
            "batch(max = 5, \"5ms\")",
            &[(
                "expected `option = value`, found a string",
                "remove it, or say which option it is",
                "\"5ms\"",
            )],
        ),
        (
            "batch(max)",
            &[("`max` needs a value", "`max = 100`", "max")],
        ),
        (
            "batch(max =)",
            &[("`max` needs a value", "`max = 100`", "max =")],
        ),
        (
            "batch(max: 5)",
            &[("`max` is written with `=`", "`max = 5`", ":")],
        ),
        (
            "batch(max(5))",
            &[("`max` is written with `=`", "`max = 5`", "(5)")],
        ),
        ("batch(size = 5)", &[(&unknown("size"), max, "size")]),
        (
            "batch(maximum = 5)",
            &[(&unknown("maximum"), max, "maximum")],
        ),
        (
            "batch(mx = 5)",
            &[(&unknown("mx"), "did you mean `max`?", "mx")],
        ),
        (
            "batch(max = 5, wait = \"5ms\")",
            &[(&unknown("wait"), "use `linger = \"5ms\"`", "wait")],
        ),
        (
            "batch(max = 5, timeout = \"5ms\")",
            &[(&unknown("timeout"), "use `linger = \"5ms\"`", "timeout")],
        ),
        (
            "batch(max = 5, order_by = \"key\")",
            &[(
                &unknown("order_by"),
                "write it after the parentheses: `, order_by = \"payload:/account\"`",
                "order_by",
            )],
        ),
        (
            "batch(max = 5, colour = 1)",
            &[(
                &unknown("colour"),
                "the options are `max`, `linger`",
                "colour",
            )],
        ),
        (
            "batch(max = 5, max = 6)",
            &[("`max` is given twice", "keep one", "max")],
        ),
        (
            "batch(max = 5 linger = \"5ms\")",
            &[("expected `,` before `linger`", "write `, linger`", "linger")],
        ),
        (
            "batch(max = 5; linger = \"5ms\")",
            &[("expected `,`, found `;`", "write `,`", ";")],
        ),
        (
            "batch(, max = 5)",
            &[("expected an option before `,`", "remove the comma", ",")],
        ),
        (
            "batch(max = 0, linger = \"0s\"), colour = 1",
            &[
                (
                    "`max = 0` would never run the handler",
                    "write `max = 1` for one message at a time",
                    "0",
                ),
                (
                    "a linger of `0s` has no effect",
                    "remove `linger`",
                    "\"0s\"",
                ),
                ("unknown option `colour`", OPTIONS, "colour"),
            ],
        ),
    ]);
}

#[test]
fn the_size_and_the_linger_of_a_batch_are_bounded() {
    for (value, headline, help) in [
        (
            "0",
            "`max = 0` would never run the handler",
            "write `max = 1` for one message at a time",
        ),
        (
            "10001",
            "`max` is at most 10000, found 10001",
            "write `max = 10000`",
        ),
        (
            "\"5\"",
            "`max` takes a whole number, found a string",
            "write `max = 5`",
        ),
        (
            "5usize",
            "`max` takes a plain whole number",
            "write `max = 5`",
        ),
        (
            "-1",
            "`max` takes a whole number, 1 or more",
            "write `max = 100`",
        ),
        (
            "MANY",
            "`max` takes a whole number, 1 or more",
            "write `max = 100`",
        ),
    ] {
        assert_batch_options(&[(&format!("batch(max = {value})"), &[(headline, help, value)])]);
    }
    for (value, headline, help) in [
        (
            "5",
            "durations need a unit, found `5`",
            "`linger = \"5ms\"`",
        ),
        (
            "\"5\"",
            "durations need a unit, found `5`",
            "`linger = \"5ms\"`",
        ),
        (
            "5ms",
            "`linger` takes a string literal",
            "`linger = \"5ms\"`",
        ),
        (
            "\"11s\"",
            "`11s` is longer than a batch may wait: at most `10s`",
            "`linger = \"10s\"`",
        ),
        (
            "\"1 minute\"",
            "`1 minute` is longer than a batch may wait: at most `10s`",
            "`linger = \"10s\"`",
        ),
        ("0", "a linger of `0` has no effect", "remove `linger`"),
        (
            "\"0ms\"",
            "a linger of `0ms` has no effect",
            "remove `linger`",
        ),
        (
            "\"500us\"",
            "unknown unit `us` in `500us`: the units are `ms`, `s`, `m`, `h`",
            "`linger = \"5ms\"`",
        ),
        (
            "Duration::from_millis(5)",
            "`linger` takes a string literal, not an expression",
            "write `linger = \"5ms\"`",
        ),
    ] {
        assert_batch_options(&[(
            &format!("batch(max = 5, linger = {value})"),
            &[(headline, help, value)],
        )]);
    }
}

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
