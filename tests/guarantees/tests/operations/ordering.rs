//! The test kit finds handlers whose result depends on the order of their messages.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_guarantees::deployment::Deployment;
use inbox_guarantees::{Sandbox, TestDatabase, on_each_database_tiered};
use inbox_runtime::handler::{HandlerFn, RetryDelays};
use inbox_runtime::testing::{TestInbox, message};
use inbox_runtime::{Envelope, HandlerError, InboxBuilder, State, Steps, Tx, inbox_handler};
use sqlx::{AssertSqlSafe, Postgres};

use super::kit::panic_of;

const GUIDE: &str = include_str!("../../../../inbox-runtime/docs/guide/ordering.md");

const SUBSCRIPTIONS: &str =
    "CREATE TABLE subscriptions (id BIGINT PRIMARY KEY, version BIGINT, status TEXT)";

async fn with_table<Db: TestDatabase>() -> Sandbox<Db> {
    let sandbox = Db::fresh(2).await;
    sandbox.run(SUBSCRIPTIONS).await;
    sandbox
}

#[rustfmt::skip]
mod guide {
    use inbox_runtime::testing::{TestInbox, message};
    use inbox_runtime::{Tx, inbox_handler};
    use sqlx::{PgPool, Postgres};

// From ordering.md:
#[derive(serde::Serialize, serde::Deserialize)]
struct Change {
    id: i64,
    version: i64,
    status: String,
}

#[inbox_handler(consumer = "subscriptions")]
async fn save(change: Change, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    let upsert = "INSERT INTO subscriptions (id, version, status) VALUES ($1, $2, $3)
                  ON CONFLICT (id) DO UPDATE SET version = $2, status = $3";
    sqlx::query(upsert).bind(change.id).bind(change.version).bind(change.status).execute(tx).await?;
    Ok(())
}

// Call this from a `#[sqlx::test]`.
async fn a_canceled_subscription_stays_canceled(pool: PgPool) {
    let inbox = TestInbox::start(&pool, |inbox| inbox.register(save::handler())).await;
    let events = |n| {
        let change = |version, status: &str| Change { id: n, version, status: status.into() };
        [
            message(format!("created-{n}"), &change(1, "trial")),
            message(format!("updated-{n}"), &change(2, "active")),
            message(format!("canceled-{n}"), &change(3, "canceled")),
        ]
    };
    let status = async |n| {
        sqlx::query_scalar("SELECT status FROM subscriptions WHERE id = $1").bind(n).fetch_one(&pool).await
    };
    let status: String = inbox.check_every_order(events, status).await;
    assert_eq!(status, "canceled");
}
// End of the guide's code.

    #[tokio::test]
    async fn a_late_update_that_reactivates_a_subscription_is_found() {
        inbox_guarantees::assert_in_guide(include_str!("ordering.rs"));
        let sandbox = super::with_table::<Postgres>().await;
        let found = super::panic_of(a_canceled_subscription_stays_canceled(sandbox.pool.clone())).await;
        let shown = super::GUIDE.split("```").find_map(|block| block.strip_prefix("text"));
        assert!(found.contains(shown.unwrap()), "{found}");
    }
}

/// A subscription's id, version and status.
type Change = (i64, i64, String);

/// Returns events with these statuses, whose versions count from 1.
fn history(n: i64, statuses: &[&str]) -> Vec<Envelope> {
    let event = |(version, status)| {
        message(format!("{n}.{version}"), &(n, version, status)).key(n.to_string())
    };
    (1..).zip(statuses).map(event).collect()
}

fn three(n: i64) -> Vec<Envelope> {
    history(n, &["trial", "active", "canceled"])
}

/// The versions that were given to a handler, in order.
type Seen = Arc<Mutex<Vec<i64>>>;

/// Runs the check, and returns the common status and what the handler saw.
async fn check<Db: TestDatabase>(
    handler: fn() -> HandlerFn<Db>,
    messages: impl FnMut(i64) -> Vec<Envelope>,
    entity: impl Fn(i64) -> i64,
) -> (String, Vec<i64>) {
    let (sandbox, seen) = (with_table::<Db>().await, Seen::default());
    let inbox = TestInbox::start(&sandbox.pool, |inbox| {
        inbox.register(handler()).state(Arc::clone(&seen))
    })
    .await;
    let status = async |n| {
        let select = format!("SELECT status FROM subscriptions WHERE id = {}", entity(n));
        sandbox
            .texts(&select)
            .await
            .pop()
            .ok_or(sqlx::Error::RowNotFound)
    };
    let status = inbox.check_every_order(messages, status).await;
    (status, seen.lock().unwrap().clone())
}

on_each_database_tiered!(
    /// Applies each version after the one before it.
    #[inbox_handler(consumer = "subscriptions")]
    pub(super) async fn in_turn(
        change: Change,
        tx: &mut Tx<Db>,
        State(seen): State<Seen>,
    ) -> Result<(), HandlerError> {
        let (id, version, status) = change;
        seen.lock().unwrap().push(version);
        let write = match version {
            1 => format!("INSERT INTO subscriptions VALUES ({id}, 1, '{status}')"),
            _ => format!(
                "UPDATE subscriptions SET version = {version}, status = '{status}' WHERE id = {id} AND version = {version} - 1"
            ),
        };
        let written = sqlx::raw_sql(AssertSqlSafe(write)).execute(tx).await?;
        match (written.rows_affected(), version) {
            (1, _) => Ok(()),
            // One delay passes during the run, and the other does not.
            (_, 2) => Err(HandlerError::retry_after(
                Duration::from_hours(1),
                "too early",
            )),
            _ => Err(HandlerError::retry_after(
                Duration::from_millis(5),
                "too early",
            )),
        }
    }

    #[inbox_handler(consumer = "subscriptions", mode = "stored")]
    async fn stored_in_turn(
        change: Change,
        steps: Steps<Db>,
        seen: State<Seen>,
    ) -> Result<(), HandlerError> {
        steps
            .run("call", async |_| Ok::<_, HandlerError>(()))
            .await?;
        in_turn(change, &mut *steps.begin().await, seen).await
    }

    #[tokio::test]
    async fn a_retry_runs_after_the_other_messages_whatever_its_delay() {
        const SOON: RetryDelays = RetryDelays::new().first_delay(Duration::from_millis(4));
        let handlers: [fn() -> HandlerFn<Db>; 2] = [
            || in_turn::handler().retry(SOON),
            || stored_in_turn::handler().retry(SOON),
        ];
        for handler in handlers {
            let (status, seen) = check(handler, three, |n| n).await;
            assert_eq!(status, "canceled");
            let runs: [&[i64]; 6] = [
                &[1, 2, 3],
                &[1, 3, 2, 3],
                &[2, 1, 3, 2, 3],
                &[2, 3, 1, 2, 3],
                &[3, 1, 2, 3],
                &[3, 2, 1, 3, 2, 3],
            ];
            assert_eq!(seen, runs.concat());
        }
    }
);

// The remaining tests do not depend on the database.

/// Returns `false` if the event is older than the row.
async fn save_if_newer((id, version, status): Change, tx: &mut Tx<Postgres>) -> sqlx::Result<bool> {
    let upsert = "INSERT INTO subscriptions (id, version, status) VALUES ($1, $2, $3)
                  ON CONFLICT (id) DO UPDATE SET version = $2, status = $3";
    let guard = GUIDE
        .split("```")
        .find_map(|block| block.strip_prefix("sql"));
    let upsert = sqlx::query(AssertSqlSafe(format!("{upsert}{}", guard.unwrap())));
    let written = upsert
        .bind(id)
        .bind(version)
        .bind(status)
        .execute(tx)
        .await?;
    Ok(written.rows_affected() == 1)
}

#[inbox_handler(consumer = "subscriptions")]
async fn guarded(
    change: Change,
    tx: &mut Tx<Postgres>,
    State(seen): State<Seen>,
) -> sqlx::Result<()> {
    seen.lock().unwrap().push(change.1);
    save_if_newer(change, tx).await.map(drop)
}

#[inbox_handler(consumer = "subscriptions")]
async fn rejects_old(change: Change, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    let is_newer = save_if_newer(change, tx).await?;
    is_newer
        .then_some(())
        .ok_or_else(|| HandlerError::reject("obsolete"))
}

#[tokio::test]
async fn a_version_guard_passes_whether_it_ignores_or_rejects_old_events() {
    for handler in [guarded::handler, rejects_old::handler] {
        assert_eq!(check(handler, three, |n| n).await.0, "canceled");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_version_guard_keeps_the_last_version_of_a_shuffled_backlog_through_an_outage() {
    let deployment = Deployment::new(SUBSCRIPTIONS).await;
    let sandbox = &deployment.sandbox;
    for id in 0..5 {
        for version in 1..=10 {
            let change = (id, version, format!("v{version}"));
            sandbox.publish(message(format!("m-{id}-{version}"), &change));
        }
    }
    sandbox.broker.shuffle("orders", 1);
    let replica = |inbox: InboxBuilder<Postgres>| {
        inbox
            .source("orders", sandbox.broker.queue("orders"))
            .state(Seen::default())
            .register(guarded::handler())
    };
    deployment.run("subscriptions", replica).await;

    let statuses = sandbox.texts("SELECT status FROM subscriptions").await;
    assert_eq!(statuses, ["v10"; 5]);
}

#[inbox_handler(consumer = "subscriptions", mode = "stored", order_by = "key")]
async fn keyed(
    change: Change,
    tx: &mut Tx<Postgres>,
    seen: State<Seen>,
) -> Result<(), HandlerError> {
    let applied = postgres::in_turn(change, tx, seen).await;
    applied.map_err(|error| HandlerError::postpone(Duration::from_hours(1), error))
}

#[tokio::test]
async fn a_message_that_blocks_the_one_it_waits_for_is_found() {
    let found = panic_of(check(keyed::handler, three, |n| n)).await;
    let expected = "still waiting after 10 retries\n\nrun 2 ends with \"trial\":\n  message 1 `2.1`: Processed\n  \
                    message 3 `2.3`: Waiting\n  message 2 `2.2`: Waiting\n";
    assert!(found.contains(expected), "{found}");
}

#[tokio::test]
async fn a_check_that_would_prove_nothing_fails() {
    type Case = (fn(i64) -> Vec<Envelope>, fn(i64) -> i64, &'static str);
    fn two(n: i64) -> Vec<Envelope> {
        history(n, &["active", "canceled"])
    }
    fn with_ids(messages: Vec<Envelope>, ids: [String; 2]) -> Vec<Envelope> {
        messages
            .into_iter()
            .zip(ids)
            .map(|(it, id)| it.id(id))
            .collect()
    }
    #[rustfmt::skip]
    let cases: [Case; 8] = [
        (|n| history(n, &["active"]), |n| n, "2 to 5 messages, but got 1"),
        (|n| history(n, &["active"; 6]), |n| n, "2 to 5 messages, but got 6"),
        (|n| if n == 1 { two(n) } else { three(n) }, |n| n, "run 2 has 3 messages"),
        (|n| with_ids(two(n), ["a".into(), "b".into()]), |n| n, "\"b\" was processed before"),
        (|n| with_ids(two(n), [n.to_string(), n.to_string()]), |n| n, "\"1\" was processed before"),
        (|n| with_ids(two(7), [format!("a{n}"), format!("b{n}")]), |_| 7, "run 2 starts with \"canceled\""),
        (two, |n| -n, "no message changed the state from no row"),
        (|n| [two(n), vec![message(n.to_string(), "?")]].concat(), |n| n, "in any order:\n  message 3 `1`: DeadLetter"),
    ];
    for (messages, entity, expected) in cases {
        let found = panic_of(check(guarded::handler, messages, entity)).await;
        assert!(found.contains(expected), "{expected}: {found}");
    }
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn five_messages_run_in_120_different_orders() {
        let five = |n| history(n, &["trial", "active", "late", "active", "canceled"]);
        let (status, seen) = check(guarded::handler, five, |n| n).await;
        assert_eq!((&*status, seen.len()), ("canceled", 600));
        assert_eq!(
            std::collections::BTreeSet::from_iter(seen.chunks(5)).len(),
            120
        );
    }
}
