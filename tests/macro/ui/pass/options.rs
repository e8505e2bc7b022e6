use fixtures::{OrderPlaced, Outcome};
use inbox_core::__internal::{Handler as _, Isolation};
use inbox_core::handler::RetryDelays;
use inbox_core::{Place, Tx, inbox_handler};
use sqlx::Postgres;
use std::time::Duration;

#[inbox_handler(
    consumer = "billing.eu-1_b",
    on = ["OrderPlaced", "OrderChanged"],
    from = "orders",
    id = "payload:/order/id~0a~1b",
    created_at = "payload:/at",
    timeout = "1500ms",
    max_attempts = 1000,
    retry(first_delay = "200ms", max_delay = "24h"),
    isolation = "repeatable read",
    order_by = "payload:/order/account~1a",
    messages_per_transaction = 16,
)]
async fn charge(_order: OrderPlaced, _tx: &mut Tx<Postgres>) -> Outcome {
    Ok(())
}

#[inbox_handler(
    on = "OrderPlaced",
    id = "header:x-event-id",
    created_at = "header:created-at",
    timeout = "2h",
    consumer = "b",
    retry(max_delay = "2m",),
    isolation = "serializable",
    order_by = "header:x-account"
)]
async fn by_header(_order: OrderPlaced, _tx: &mut Tx<Postgres>) -> Outcome {
    Ok(())
}

#[inbox_handler(
    consumer = "c",
    from = ["a", "b"],
    id = "cloudevents",
    created_at = "cloudevents",
    isolation = "read committed",
    max_attempts = 1,
    order_by = "key",
    retry(first_delay = "24h")
)]
async fn by_cloud_event(_order: OrderPlaced, _tx: &mut Tx<Postgres>) -> Outcome {
    Ok(())
}

#[test]
fn the_handler_knows_its_options() {
    let spec = charge::handler().spec();
    assert_eq!(spec.consumer, "billing.eu-1_b");
    assert_eq!(spec.on, ["OrderPlaced", "OrderChanged"]);
    assert_eq!(spec.from, ["orders"]);
    assert_eq!(spec.id, Some(&Place::payload("/order/id~0a~1b")));
    assert_eq!(spec.created_at, Some(&Place::payload("/at")));
    assert_eq!(spec.timeout, Duration::from_millis(1500));
    assert_eq!(spec.max_attempts, Some(1000));
    let (millis, seconds) = (Duration::from_millis, Duration::from_secs);
    let delays = RetryDelays::new();
    assert_eq!(
        spec.retry,
        delays.first_delay(millis(200)).max_delay(seconds(86_400))
    );
    assert_eq!(spec.isolation, Some(Isolation::RepeatableRead));
    assert_eq!(spec.order_by, Some(&Place::payload("/order/account~1a")));
    assert_eq!(spec.messages_per_transaction, Some(16));

    let spec = by_header::handler().spec();
    assert_eq!(spec.on, ["OrderPlaced"]);
    assert_eq!(spec.id, Some(&Place::header("x-event-id")));
    assert_eq!(spec.created_at, Some(&Place::header("created-at")));
    assert_eq!(spec.timeout, Duration::from_secs(7200));
    assert_eq!(spec.retry, delays.max_delay(seconds(120)));
    assert_eq!(spec.isolation, Some(Isolation::Serializable));
    assert_eq!(spec.order_by, Some(&Place::header("x-account")));
    assert_eq!(spec.messages_per_transaction, None);

    let spec = by_cloud_event::handler().spec();
    assert_eq!(spec.from, ["a", "b"]);
    assert_eq!(spec.id, Some(&Place::CloudEventId));
    assert_eq!(spec.created_at, Some(&Place::CloudEventTime));
    assert_eq!(spec.isolation, Some(Isolation::ReadCommitted));
    assert_eq!(spec.max_attempts, Some(1));
    assert_eq!(spec.retry, delays.first_delay(seconds(86_400)));
    assert_eq!(spec.order_by, Some(&Place::KeyProperty));
}
