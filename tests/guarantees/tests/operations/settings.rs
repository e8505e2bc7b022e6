//! A handler's options can be overridden at registration and by loaded settings, within the attribute's limits.

use std::time::Duration;

use inbox_guarantees::{OrderPlaced, TestDatabase as _, order};
use inbox_runtime::handler::RetryDelays;
use inbox_runtime::testing::{TestInbox, TestOutcome};
use inbox_runtime::{HandlerError, Tx, inbox_handler};
use serde_json::{from_value, json};
use sqlx::Sqlite;

const HOUR: Duration = Duration::from_hours(1);

#[inbox_handler(
    consumer = "billing",
    timeout = "20s",
    max_attempts = 9,
    retry(max_delay = "24h")
)]
async fn hang(_order: OrderPlaced, _tx: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    std::future::pending().await
}

#[tokio::test]
async fn overrides_replace_the_timeout_attempts_and_backoff_of_the_attribute() {
    let sandbox = Sqlite::fresh(2).await;
    let in_code = || {
        hang::handler()
            .timeout(Duration::from_millis(7))
            .max_attempts(2)
            .retry(RetryDelays::new().first_delay(4 * HOUR))
    };
    let billing = json!({ "timeout": "7ms", "max_attempts": 2, "retry": { "first_delay": "4h" } });
    let loaded = json!({ "consumers": { "billing": billing } });
    for is_loaded in [false, true] {
        let inbox = TestInbox::start(&sandbox.pool, |inbox| {
            if is_loaded {
                let inbox = inbox.settings(from_value(loaded.clone()).unwrap());
                inbox.register(hang::handler().max_attempts(5))
            } else {
                inbox.register(in_code())
            }
        })
        .await;
        let failed = inbox.deliver(order("m-1")).await;
        assert!(matches!(&failed, TestOutcome::Failed(text) if text.contains("within 7ms")));
        inbox.advance(HOUR).await;
        assert_eq!(inbox.outcome(&order("m-1")).await, failed);
        inbox.advance(5 * HOUR).await;
        let last = inbox.outcome(&order("m-1")).await;
        assert!(matches!(last, TestOutcome::DeadLetter(_)), "{last:?}");
    }
}

#[tokio::test]
async fn build_reports_all_invalid_overrides_and_settings() {
    let sandbox = Sqlite::fresh(2).await;
    let settings = json!({
        "lease": "5ms",
        "sources": { "oders": { "redelivery_window": "1d" } },
        "consumers": { "biling": { "timeout": "1s" }, "billing": { "max_attempts": 1001, "retry": { "first_delay": "0s" } } },
    });
    let builder = sandbox
        .builder()
        .register(hang::handler().timeout(13 * HOUR))
        .settings(from_value(settings).unwrap());
    let error = builder.build().await.unwrap_err().to_string();
    for value in [
        "lease(5ms)",
        "oders",
        "`consumers.biling`",
        "is 1001",
        "delay (0ns)",
        "is 13 hours",
    ] {
        assert!(error.contains(value), "{value}: {error}");
    }
}
