//! Errors about the option `id`.

use crate::tests::support::{PRODUCER_ID, assert_options};

const ID_SOURCES: &str = r#"the id sources are `"message_id"`, `"cloudevents"`, `"header:NAME"`, `"payload:/json/pointer"`"#;

#[test]
fn the_macro_and_the_core_reject_the_same_names() {
    let core = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../inbox-core/src/message/no_identity.rs"
    );
    assert!(
        std::fs::read_to_string(core).expect(core)
            == include_str!("../../parse/values/no_identity.rs"),
        "the two files named `no_identity.rs` differ; copy the edited one over the other"
    );
}

#[test]
fn broker_assigned_values_are_rejected_as_ids() {
    let refused = |name: &str, why: &str| format!("`{name}` cannot identify a message: {why}");
    let per_delivery =
        "the broker assigns a new one on every delivery, so no duplicate would be found";
    let per_attempt = "it is generated for each request or attempt";
    let counter = "it counts deliveries, so it differs between two copies of a message";
    let place = "it is a position in a log, which changes if the same message is published again";
    for (id, name, why) in [
        ("delivery_tag", "delivery_tag", per_delivery),
        ("receipt_handle", "receipt_handle", per_delivery),
        ("ReceiptHandle", "ReceiptHandle", per_delivery),
        ("header:delivery-tag", "delivery-tag", per_delivery),
        ("header:x-request-id", "x-request-id", per_attempt),
        ("header:traceparent", "traceparent", per_attempt),
        ("header:x-delivery-count", "x-delivery-count", counter),
        ("header:x-death", "x-death", counter),
        (
            "header:ApproximateReceiveCount",
            "ApproximateReceiveCount",
            counter,
        ),
        ("attempt", "attempt", counter),
        ("offset", "offset", place),
        ("partition", "partition", place),
        ("sequence", "sequence", place),
        ("header:Nats-Sequence", "Nats-Sequence", place),
        (
            "redelivered",
            "redelivered",
            "it changes between deliveries",
        ),
        (
            "received_at",
            "received_at",
            "it changes between deliveries",
        ),
        ("timestamp", "timestamp", "it is not unique"),
        ("correlation_id", "correlation_id", "it is not unique"),
    ] {
        let literal = format!("\"{id}\"");
        assert_options(&[(
            &format!("consumer = \"x\", id = {literal}"),
            &[(&refused(name, why), PRODUCER_ID, &literal)],
        )]);
    }
}

#[test]
fn an_id_has_one_of_four_forms() {
    for (id, headline, help) in [
        (
            "mesage_id",
            "unknown id source `mesage_id`",
            "did you mean `\"message_id\"`?",
        ),
        (
            "message-id",
            "unknown id source `message-id`",
            "did you mean `\"message_id\"`?",
        ),
        (
            "cloud_events",
            "unknown id source `cloud_events`",
            "did you mean `\"cloudevents\"`?",
        ),
        ("body:/id", "unknown id source `body:/id`", ID_SOURCES),
        (
            "Header: x-id",
            "unknown id source `Header: x-id`",
            r#"did you mean `"header:x-id"`?"#,
        ),
        (
            "Payload = /Order/Id",
            "unknown id source `Payload = /Order/Id`",
            r#"did you mean `"payload:/Order/Id"`?"#,
        ),
        (
            "x-event-id",
            "unknown id source `x-event-id`",
            r#"did you mean `"header:x-event-id"`?"#,
        ),
        (
            "/order/id",
            "unknown id source `/order/id`",
            r#"did you mean `"payload:/order/id"`?"#,
        ),
        ("", "the id source is empty", ID_SOURCES),
        (
            "header:",
            "`header:` needs a header name",
            r#"`id = "header:x-event-id"`"#,
        ),
        (
            "header:  ",
            "`header:` needs a header name",
            r#"`id = "header:x-event-id"`"#,
        ),
        (
            "header",
            "`header:` needs a header name",
            r#"`id = "header:x-event-id"`"#,
        ),
        (
            "header: x-id",
            "the header name starts or ends with white space",
            r#"`id = "header:x-id"`"#,
        ),
        (
            "payload:",
            "`payload:` needs a JSON pointer",
            r#"`id = "payload:/order/id"`"#,
        ),
        (
            "payload",
            "`payload:` needs a JSON pointer",
            r#"`id = "payload:/order/id"`"#,
        ),
        (
            "payload:id",
            "a JSON pointer starts with `/`, found `id`",
            r#"`id = "payload:/id"`"#,
        ),
        (
            "payload:$.order.id",
            "a JSON pointer starts with `/`, found `$.order.id`",
            r#"`id = "payload:/order/id"`"#,
        ),
        (
            "payload:#/order/id",
            "a JSON pointer starts with `/`, found `#/order/id`",
            r#"`id = "payload:/order/id"`"#,
        ),
        (
            "payload: /order/id",
            "a JSON pointer starts with `/`, found ` /order/id`",
            r#"`id = "payload:/order/id"`"#,
        ),
        (
            "payload:/",
            "a JSON pointer that ends with `/` refers to a property with an empty name",
            r#"`id = "payload:/order/id"`"#,
        ),
        (
            "payload:/order/",
            "a JSON pointer that ends with `/` refers to a property with an empty name",
            r#"`id = "payload:/order"`"#,
        ),
        (
            "$.order.id",
            "unknown id source `$.order.id`",
            r#"did you mean `"payload:/order/id"`?"#,
        ),
        (
            "payload:/a~b~0c~",
            "a `~` in a JSON pointer is written `~0`",
            r#"`id = "payload:/a~0b~0c~0"`"#,
        ),
    ] {
        let literal = format!("\"{id}\"");
        assert_options(&[(
            &format!("consumer = \"x\", id = {literal}"),
            &[(headline, help, &literal)],
        )]);
    }
    assert_options(&[(
        r#"consumer = "x", id = 7"#,
        &[(
            "`id` takes a string literal",
            r#"write `id = "message_id"`"#,
            "7",
        )],
    )]);
}

#[test]
fn an_unquoted_id_gets_a_string_literal_suggestion() {
    for (value, help) in [
        ("message_id", r#"write `id = "message_id"`"#),
        ("IdFrom::CloudEvents", r#"write `id = "cloudevents"`"#),
        ("header(\"x-id\")", r#"write `id = "header:x-id"`"#),
        (
            "IdFrom::Payload(\"/order/id\")",
            r#"write `id = "payload:/order/id"`"#,
        ),
        ("header(NAME)", r#"write `id = "message_id"`"#),
        ("[\"message_id\"]", r#"write `id = "message_id"`"#),
    ] {
        assert_options(&[(
            &format!("consumer = \"x\", id = {value}"),
            &[(
                "`id` takes a string literal, not an expression",
                help,
                value,
            )],
        )]);
    }
}
