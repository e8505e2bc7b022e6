//! Errors about the option `id`.

use crate::tests::support::{PRODUCER_ID, assert_options};

#[test]
fn a_producers_sequence_number_can_be_part_of_an_id() {
    assert_options(&[(
        r#"consumer = "c", id = "(payload:/order|header:sequence)""#,
        &[],
    )]);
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
        ("type", "type", "it is not unique"),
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
