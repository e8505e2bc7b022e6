//! The test kit follows a limit with its own clock, and mistakes are clear errors.

use std::time::Duration;

use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase as _, bill, eventually, on_each_database_tiered,
    order,
};
use inbox_runtime::config::Rate;
use inbox_runtime::extract::Attempt;
use inbox_runtime::testing::TestInbox;
use inbox_runtime::testing::TestOutcome::{Failed, Processed, Waiting};
use inbox_runtime::{HandlerError, MessageId, State, Steps, inbox_handler};
use sqlx::Sqlite;

use super::{HOUR, HOURLY, Provider, ids};

on_each_database_tiered!(
    /// The message `flaky` fails once after its call.
    #[inbox_handler(consumer = "billing")]
    pub(super) async fn charge(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        attempt: Attempt,
        State(provider): State<Provider>,
    ) -> Result<(), HandlerError> {
        steps
            .limited("provider")
            .run("charge", |_| provider.call(id.as_str()))
            .await?;
        let mut tx = steps.begin().await;
        bill!(Db, order, id, tx);
        match (id.as_str(), attempt.0) {
            ("flaky", 1) => Err("not yet".into()),
            _ => Ok(()),
        }
    }

    #[tokio::test]
    async fn the_kits_clock_gives_out_permits_and_a_stored_result_needs_none() {
        let (sandbox, provider) = (Db::fresh(2).await, Provider::default());
        let inbox = TestInbox::start(&sandbox.pool, |inbox| {
            inbox
                .register(charge::handler())
                .state(provider.clone())
                .rate_limit("provider", HOURLY)
        })
        .await;
        assert!(matches!(inbox.deliver(order("flaky")).await, Failed(_)));
        for id in ids(2) {
            assert_eq!(inbox.deliver(order(&id)).await, Waiting);
        }
        inbox.advance(HOUR / 2).await;
        assert_eq!(sandbox.ledger().await, ["flaky"]);
        inbox.advance(HOUR).await;
        assert_eq!(sandbox.ledger().await, ["flaky", "m-0"]);
        inbox.advance(HOUR).await;
        assert_eq!(inbox.outcome(&order("m-1")).await, Processed);
        assert_eq!(provider.calls(), ["flaky", "m-0", "m-1"]);
    }
);

#[tokio::test]
async fn the_kits_checks_pass_under_a_limit() {
    let sandbox = Sqlite::fresh(4).await;
    let inbox = TestInbox::start(&sandbox.pool, |inbox| {
        inbox
            .register(sqlite::charge::handler())
            .state(Provider::default())
            .rate_limit("provider", HOURLY)
    })
    .await;
    let total = async || Ok(sandbox.ledger_total().await);
    inbox
        .checks(|n| order(&format!("m-{n}")), total)
        .crash_at_each_fail_point()
        .await;
    let run = |n| [order(&format!("run-{n}-a")), order(&format!("run-{n}-b"))];
    let rows = async |n| {
        Ok(sandbox
            .count(&format!("ledger WHERE msg_id LIKE 'run-{n}-%'"))
            .await)
    };
    assert_eq!(inbox.check_every_order(run, rows).await, 2);
}

#[inbox_handler(consumer = "billing")]
async fn misspelled(_: OrderPlaced, _: Steps<Sqlite>) -> Result<(), HandlerError> {
    Err(HandlerError::throttled("provider", HOUR))
}

#[tokio::test]
async fn an_unknown_name_costs_no_attempt_and_the_alert_lists_the_limits() {
    for handler in [sqlite::charge::handler, misspelled::handler] {
        let (sandbox, provider) = (Sqlite::fresh(4).await, Provider::default());
        let inbox = sandbox.inbox().register(handler()).state(provider.clone());
        let running = inbox.rate_limit("Provider", HOURLY).start().await;
        sandbox.publish(order("m-1"));
        eventually("an alert names the limit", || async {
            let alerts = running.monitor().health().alerts.text();
            alerts.contains(r#"limit "provider" is unknown"#) && alerts.contains("`Provider`")
        })
        .await;
        running.stop().await;
        assert_eq!((sandbox.attempts("m-1").await, sandbox.acks("m-1")), (0, 0));
        assert_eq!(
            (provider.calls(), sandbox.dead_letters().await),
            (vec![], vec![])
        );
    }
}

#[tokio::test]
async fn a_rate_or_a_name_that_cannot_work_is_rejected() {
    let sandbox = Sqlite::fresh(4).await;
    for (name, rate, says) in [
        (
            "provider",
            Rate::per_second(0),
            r#"the rate limit "provider" allows 0 calls"#,
        ),
        (
            "provider",
            Rate::new(1, Duration::ZERO),
            "has a period of 0ns",
        ),
        ("provider", Rate::new(1, Duration::MAX), "366 days"),
        (" ", HOURLY, r#"the rate limit " " needs a name"#),
    ] {
        let inbox = sandbox
            .inbox()
            .register(misspelled::handler())
            .rate_limit(name, rate);
        let error = inbox.build().await.unwrap_err().to_string();
        assert!(error.contains(says), "{error}");
    }
}

#[tokio::test]
async fn the_settings_cannot_misspell_a_limit_that_the_builder_declares() {
    let sandbox = Sqlite::fresh(4).await;
    let inbox = |name: &str| {
        let settings =
            serde_json::from_value(serde_json::json!({ "rate_limits": { name: "2/s" } }));
        sandbox
            .inbox()
            .register(misspelled::handler())
            .settings(settings.unwrap())
    };
    let error = inbox("provder")
        .rate_limit("provider", HOURLY)
        .build()
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains(r#""provder" is in the settings, but the builder declares only `provider`"#),
        "{error}"
    );
    assert!(inbox("provider").build().await.is_ok());
}
