//! The test kit passes correct handlers and catches incorrect ones.

use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt as _;
use inbox_guarantees::script::ScriptDatabase as _;
use inbox_guarantees::{OrderPlaced, Sandbox, TestDatabase, on_each_database_tiered, order};
use inbox_runtime::brokers::rabbitmq::RabbitMq;
use inbox_runtime::extract::Attempt;
use inbox_runtime::handler::HandlerFn;
use inbox_runtime::schema::TableKind;
use inbox_runtime::testing::{TestInbox, TestOutcome, message};
use inbox_runtime::{Batch, Envelope, HandlerError, MessageId, State, Steps, Tx, inbox_handler};
use sea_orm::{ConnectionTrait as _, TransactionSession as _, TransactionTrait as _};
use sqlx::{PgConnection, PgExecutor, Postgres};

const MINUTE: Duration = Duration::from_secs(60);

/// Effects outside the transaction.
type Calls = Arc<Mutex<Vec<String>>>;

pub(super) async fn panic_of(test: impl Future) -> String {
    let Err(panic) = AssertUnwindSafe(test).catch_unwind().await else {
        panic!("the kit found nothing");
    };
    *panic.downcast().unwrap()
}

async fn check_all<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    handler: fn() -> HandlerFn<Db>,
    calls: &Calls,
    effect: impl AsyncFn() -> i64,
) -> Vec<String> {
    let inbox = TestInbox::start(&sandbox.pool, |inbox| {
        inbox.register(handler()).state(Arc::clone(calls))
    })
    .await;
    let message = |n| order(&format!("m-{n}"));
    inbox
        .checks(message, async || Ok(effect().await))
        .all()
        .await
}

fn typed(id: &str, message_type: &str) -> Envelope {
    order(id).message_type(message_type)
}

#[derive(Clone)]
struct Sql(&'static str);

trait Leaking {
    /// SQL for a handler, and the leak that the kit should report, if any.
    const CASES: &[(&str, Option<&str>)];
}

#[rustfmt::skip]
impl Leaking for sqlx::Postgres {
    const CASES: &[(&str, Option<&str>)] = &[
        ("SET app.tenant = 'ada'", Some("app.tenant = ada")),
        ("SELECT set_config('app.tenant', 'ada', false)", Some("app.tenant = ada")),
        ("SET search_path = public", Some("search_path = public")),
        ("CREATE TEMP TABLE scratch ()", Some("temporary table scratch")),
        ("SELECT pg_advisory_lock(7)", Some("advisory lock")),
        ("SET LOCAL app.tenant = 'ada'; SET search_path = public; RESET search_path; \
          CREATE TEMP TABLE scratch () ON COMMIT DROP; SELECT pg_advisory_xact_lock(8)", None),
    ];
}

impl Leaking for sqlx::MySql {
    const CASES: &[(&str, Option<&str>)] = &[
        ("SET time_zone = '+05:00'", Some("time_zone = +05:00")),
        ("USE information_schema", Some("information_schema")),
        ("SET @tenant = 'ada'; SET @tenant = NULL", None),
    ];
}

impl Leaking for sqlx::Sqlite {
    const CASES: &[(&str, Option<&str>)] = &[
        ("PRAGMA recursive_triggers = ON", Some("recursive_triggers")),
        ("CREATE TEMP TABLE scratch (id)", Some("table scratch")),
        ("CREATE TEMP TABLE scratch (id); DROP TABLE scratch", None),
    ];
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing", on = "Placed")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        if id.as_str() == "bad" {
            return Err(HandlerError::reject("no such account"));
        }
        Db::bill(tx, &order, id.as_str()).await?;
        tx.publish("charges", id.as_str()).await?;
        tx.publish("reminders", id.as_str())
            .delay(60 * MINUTE)
            .await?;
        Ok(())
    }

    #[tokio::test]
    async fn a_production_configuration_runs_without_its_broker_and_leaves_no_table() {
        let (sandbox, nowhere) = (Db::fresh(2).await, RabbitMq::new("amqp://127.0.0.1:1"));
        let inbox = TestInbox::start(&sandbox.pool, |inbox| {
            let inbox = inbox
                .source("orders", nowhere.queue("orders"))
                .relay(nowhere.publisher());
            inbox.register(charge::handler()).ignore(["Viewed"])
        })
        .await;
        for (message, expected) in [
            (typed("m-1", "Placed"), "Processed"),
            (typed("m-1", "Placed"), "Duplicate"),
            (typed("m-2", "Viewed"), "Ignored"),
            (typed("bad", "Placed"), "DeadLetter(\"no such account"),
            (typed("m-3", "Plcaed"), "only `Placed`; add it to the `on`"),
            (
                Envelope::new("{}").id("m-4"),
                "take only `Placed`; set the type in the producer",
            ),
            (
                Envelope::new("{}").message_type("Placed"),
                "or locate it with `SourceConfig::new(source).id(place)`",
            ),
            // RabbitMQ has no broker ids, so they are no remedy.
            (
                Envelope::new("7").message_type("Placed").broker_id("1"),
                "if the producer sends none, combine fields",
            ),
        ] {
            let outcome = format!("{:?}", inbox.deliver(message).await);
            assert!(outcome.contains(expected), "{expected}: {outcome}");
        }
        assert_eq!(
            (sandbox.ledger_total().await, sandbox.claims_total().await),
            (1, 0)
        );

        for (minutes, expected) in [(0, &["charges"][..]), (50, &[]), (10, &["reminders"])] {
            inbox.advance(minutes * MINUTE).await;
            let published = inbox.published().await;
            assert!(published.iter().all(|one| one.json::<String>() == "m-1"));
            assert_eq!(
                Vec::from_iter(published.into_iter().map(|one| one.destination)),
                expected
            );
        }
        let count = format!(
            "SELECT count(*) FROM {}",
            inbox.tables().name(TableKind::Processed)
        );
        assert_eq!(sandbox.number(&count).await, 1);
        drop(inbox);
        let counted = sqlx::raw_sql(sqlx::AssertSqlSafe(count))
            .execute(&sandbox.pool)
            .await;
        assert!(counted.is_err(), "the table is still there");
    }

    #[inbox_handler(
        consumer = "billing",
        mode = "stored",
        order_by = "payload:/account",
        retry(first_delay = "10m", max_delay = "10m")
    )]
    async fn third_time(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        attempt: Attempt,
    ) -> Result<(), HandlerError> {
        if id.as_str() == "m-1" && attempt.0 < 3 {
            return Err(format!("attempt {}", attempt.0).into());
        }
        Ok(Db::bill(tx, &order, id.as_str()).await?)
    }

    #[tokio::test]
    async fn retries_come_when_the_test_moves_the_clock() {
        let sandbox = Db::fresh(2).await;
        let inbox =
            TestInbox::start(&sandbox.pool, |inbox| inbox.register(third_time::handler())).await;
        let failed = |attempt| TestOutcome::Failed(format!("attempt {attempt}"));
        assert_eq!(
            inbox.deliver_all([order("m-1"), order("m-2")]).await,
            [failed(1), TestOutcome::Waiting]
        );
        for (minutes, expected) in [
            (5, failed(1)),
            (10, failed(2)),
            (60, TestOutcome::Processed),
        ] {
            inbox.advance(minutes * MINUTE).await;
            assert_eq!(inbox.outcome(&order("m-1")).await, expected);
        }
        assert_eq!(sandbox.ledger_total().await, 2);
    }

    #[inbox_handler(consumer = "billing")]
    async fn swallows(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> sqlx::Result<()> {
        Db::bill(tx, &order, id.as_str()).await?;
        _ = sqlx::query("UPDATE accounts SET balance = 7")
            .execute(&mut *tx)
            .await;
        Ok(())
    }

    const SWALLOWED: &str =
        "returned Ok although this statement failed: UPDATE accounts SET balance = 7";

    #[tokio::test]
    async fn a_swallowed_error_is_found_with_its_statement() {
        let sandbox = Db::fresh(2).await;
        let inbox =
            TestInbox::start(&sandbox.pool, |inbox| inbox.register(swallows::handler())).await;
        let mut checks = inbox.checks(
            |n| order(&format!("m-{n}")),
            async || Ok(sandbox.ledger_total().await),
        );
        let found = panic_of(checks.swallowed_errors()).await;
        assert!(found.contains(SWALLOWED), "{found}");
    }

    mod slow {
        use super::*;

        #[tokio::test]
        async fn a_handler_that_swallows_an_error_passes_the_earlier_checks() {
            let (sandbox, calls) = (Db::fresh(2).await, Calls::default());
            let found = panic_of(check_all(&sandbox, swallows::handler, &calls, async || {
                sandbox.ledger_total().await
            }))
            .await;
            assert!(found.contains(SWALLOWED), "{found}");
        }
    }

    #[inbox_handler(consumer = "billing")]
    async fn runs_sql(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(sql): State<Sql>,
    ) -> sqlx::Result<()> {
        Db::bill(tx, &order, id.as_str()).await?;
        Db::ask(tx, sql.0).await.map(drop)
    }

    #[tokio::test]
    async fn session_state_is_reported_only_if_it_outlasts_the_transaction() {
        let sandbox = Db::fresh(2).await;
        for &(sql, leak) in Db::CASES {
            let inbox = TestInbox::start(&sandbox.pool, |inbox| {
                inbox.register(runs_sql::handler()).state(Sql(sql))
            })
            .await;
            let mut checks = inbox.checks(
                |n| order(&format!("m-{n}")),
                async || Ok(sandbox.ledger_total().await),
            );
            if let Some(leak) = leak {
                let found = panic_of(checks.leaked_session_state()).await;
                assert!(found.contains(leak), "{sql}: {found}");
            } else {
                checks.leaked_session_state().await;
            }
        }
    }
);

#[inbox_handler(consumer = "billing")]
async fn inline(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
    Postgres::bill(tx, &order, id.as_str()).await?;
    let mut optional = tx.savepoint().await?;
    _ = sqlx::query("SELECT 1").execute(&mut *optional).await;
    optional.release().await
}

#[inbox_handler(consumer = "billing", mode = "stored", order_by = "payload:/account")]
async fn stored(
    order: OrderPlaced,
    steps: Steps<Postgres>,
    id: MessageId,
    State(calls): State<Calls>,
) -> sqlx::Result<()> {
    steps
        .run("call", async |key| {
            calls.lock().unwrap().push(key);
            Ok::<_, sqlx::Error>(())
        })
        .await?;
    Postgres::bill(&mut *steps.begin().await, &order, id.as_str()).await
}

// The remaining tests do not depend on the database.

const DEPOSIT: &str = "UPDATE accounts SET balance = balance + 1 WHERE id = 'acc-1'";

async fn deposit(db: impl PgExecutor<'_>) -> sqlx::Result<()> {
    sqlx::query(DEPOSIT).execute(db).await.map(drop)
}

async fn deposit_on(conn: &mut PgConnection) -> sqlx::Result<()> {
    deposit(conn).await
}

/// The payload says how the handler reaches the database.
#[inbox_handler(consumer = "billing")]
async fn with_repository(how: String, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    match &*how {
        "executor" => deposit(tx).await?,
        "connection" => deposit_on(tx).await?,
        "transaction" => deposit_on(&mut *tx.as_sqlx().await?).await?,
        "acquire" => deposit_on(sqlx::Acquire::acquire(tx).await?).await?,
        "mixed" => {
            deposit(&mut *tx).await?;
            _ = deposit_on(tx).await;
        }
        "savepoint" => {
            let mut savepoint = tx.savepoint().await?;
            deposit(&mut *savepoint).await?;
            savepoint.release().await?;
        }
        "orm" => _ = tx.sea_orm().execute_unprepared(DEPOSIT).await?,
        _ => {
            let db = tx.sea_orm();
            let nested = db.begin().await?;
            nested.execute_unprepared(DEPOSIT).await?;
            nested.commit().await?;
        }
    }
    Ok(())
}

/// Returns the file and line of the only code in this file that starts with `code`.
fn place_of(code: &str) -> String {
    let mut lines = include_str!("kit.rs").lines();
    let line = lines.position(|line| line.trim_start().starts_with(code));
    format!("borrowed at {}:{}:", file!(), line.unwrap() + 1)
}

#[tokio::test]
async fn statements_that_cannot_be_made_to_fail_are_reported() {
    let sandbox = Postgres::fresh(2).await;
    let inbox = TestInbox::start(&sandbox.pool, |inbox| {
        inbox.register(with_repository::handler())
    })
    .await;
    let checks = |how| {
        let balance = async || Ok(sandbox.balance("acc-1").await);
        inbox.checks(move |n| message(format!("m-{n}"), how), balance)
    };
    let in_savepoints = || Some("statements in savepoints".to_owned());
    for (how, expected) in [
        ("executor", None),
        ("orm", None),
        ("transaction", Some(place_of("\"transaction\" =>"))),
        ("acquire", Some(place_of("\"acquire\" =>"))),
        ("mixed", Some(place_of("_ = deposit_on(tx)"))),
        ("savepoint", in_savepoints()),
        ("nested orm", in_savepoints()),
    ] {
        let notes = checks(how).swallowed_errors().await;
        match (&*notes, expected) {
            ([], None) => {}
            ([note], Some(expected)) if note.contains(&expected) => {}
            (_, expected) => panic!("{how}: expected {expected:?}, but got {notes:?}"),
        }
    }
    let (notes, place) = (
        checks("connection").all().await,
        place_of("\"connection\" =>"),
    );
    assert_eq!(notes.len(), 2, "{notes:?}");
    for (note, check) in notes
        .iter()
        .zip(["`swallowed_errors`", "`leaked_session_state`"])
    {
        assert!(note.starts_with(check) && note.contains(&place), "{note}");
    }
}

#[inbox_handler(consumer = "mail")]
async fn mails(
    _: OrderPlaced,
    _tx: &mut Tx<sqlx::Postgres>,
    State(calls): State<Calls>,
) -> sqlx::Result<()> {
    calls.lock().unwrap().push("a mail".to_owned());
    Ok(())
}

#[tokio::test]
async fn a_crash_reveals_an_effect_outside_the_transaction() {
    let (sandbox, calls) = (sqlx::Postgres::fresh(2).await, Calls::default());
    let sent = async || i64::try_from(calls.lock().unwrap().len()).unwrap();
    let found = panic_of(check_all(&sandbox, mails::handler, &calls, sent)).await;
    assert!(
        found.contains("crashed at `FailPoint::AfterHandler` changed the effect by 2"),
        "{found}"
    );
    let found = panic_of(check_all(&sandbox, mails::handler, &calls, async || 0)).await;
    assert!(found.contains("the effect is still 0"), "{found}");
}

#[tokio::test]
async fn a_handler_without_statements_is_reported_as_unchecked() {
    let (sandbox, calls) = (Postgres::fresh(2).await, Calls::default());
    let inbox = TestInbox::start(&sandbox.pool, |inbox| {
        inbox.register(mails::handler()).state(Arc::clone(&calls))
    })
    .await;
    let sent = async || Ok(i64::try_from(calls.lock().unwrap().len()).unwrap());
    let mut checks = inbox.checks(|n| order(&format!("m-{n}")), sent);
    let notes = checks.swallowed_errors().await;
    assert!(
        matches!(&*notes, [note] if note.contains("no statement ran")),
        "{notes:?}"
    );
}

#[inbox_handler(consumer = "mail", from = "orders", batch(max = 3, linger = "10s"))]
async fn digest(orders: Batch<OrderPlaced>, tx: &mut Tx<sqlx::Postgres>) -> sqlx::Result<()> {
    let digest = tx.publish("digests", &orders.len());
    digest.id("digest").await.map(drop)
}

#[inbox_handler(consumer = "refunds", from = "refunds")]
async fn unmigrated(_: OrderPlaced, tx: &mut Tx<sqlx::Postgres>) -> sqlx::Result<()> {
    sqlx::query("DELETE FROM refunds")
        .execute(&mut *tx)
        .await
        .map(drop)
}

#[tokio::test]
async fn a_missing_source_and_a_missing_table_are_reported() {
    let sandbox = sqlx::Postgres::fresh(2).await;
    let inbox = TestInbox::start(&sandbox.pool, |inbox| {
        inbox
            .register(digest::handler())
            .register(unmigrated::handler())
    })
    .await;
    let found = panic_of(inbox.deliver(order("m-1"))).await;
    assert!(found.contains("sources are `orders`, `refunds`"), "{found}");
    inbox
        .source("orders")
        .deliver_all(["m-1", "m-2", "m-3"].map(order))
        .await;
    assert_eq!(inbox.published().await[0].json::<usize>(), 3);
    let found = panic_of(inbox.source("refunds").deliver(order("m-1"))).await;
    assert!(
        found.contains(r#"relation "refunds" does not exist"#),
        "{found}"
    );
}

#[inbox_handler(consumer = "stock", on = "OrderPacked")]
async fn packed(_: OrderPlaced, _tx: &mut Tx<sqlx::Postgres>) -> sqlx::Result<()> {
    Ok(())
}

#[inbox_handler(consumer = "mail", on = "OrderPlaced")]
async fn placed(_: OrderPlaced, _tx: &mut Tx<sqlx::Postgres>) -> sqlx::Result<()> {
    Ok(())
}

#[tokio::test]
async fn consumers_of_similar_types_run_side_by_side() {
    let sandbox = sqlx::Postgres::fresh(2).await;
    let inbox = TestInbox::start(&sandbox.pool, |inbox| {
        inbox
            .register(placed::handler())
            .register(packed::handler())
            .register(inline::handler())
    })
    .await;
    assert_eq!(inbox.deliver(order("m-1")).await, TestOutcome::Processed);
    assert_eq!(inbox.consumers_of(&order("m-1")).await, ["billing", "mail"]);
    assert_eq!(sandbox.ledger_rows("m-1").await, 1);
}

#[inbox_handler(consumer = "mail", on = "Purchase")]
async fn misnamed(_: OrderPlaced, _tx: &mut Tx<sqlx::Postgres>) -> sqlx::Result<()> {
    Ok(())
}

#[tokio::test]
async fn a_wrong_type_shows_in_the_consumers_of_a_message() {
    let sandbox = sqlx::Postgres::fresh(2).await;
    let inbox = TestInbox::start(&sandbox.pool, |inbox| {
        inbox
            .register(inline::handler())
            .register(misnamed::handler())
    })
    .await;
    assert_eq!(inbox.consumers_of(&order("m-1")).await, ["billing"]);
}

#[inbox_handler(consumer = "ledger", order_by = "payload:/acount")]
async fn misordered(_: OrderPlaced, _tx: &mut Tx<sqlx::Postgres>) -> sqlx::Result<()> {
    Ok(())
}

#[tokio::test]
async fn an_ordering_key_that_is_not_found_is_named() {
    let sandbox = sqlx::Postgres::fresh(2).await;
    let inbox =
        TestInbox::start(&sandbox.pool, |inbox| inbox.register(misordered::handler())).await;
    let outcome = inbox.deliver(order("m-1")).await;
    let names_it = |text: &str| text.contains(r#"`order_by = "payload:/acount"`"#);
    assert!(
        matches!(&outcome, TestOutcome::DeadLetter(text) if names_it(text)),
        "{outcome:?}"
    );
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn handlers_that_are_right_pass() {
        let calls = Calls::default();
        let sandbox = Postgres::fresh(2).await;
        check_all(&sandbox, inline::handler, &calls, async || {
            sandbox.balance("acc-1").await
        })
        .await;
        let sandbox = Postgres::fresh(2).await;
        check_all(&sandbox, stored::handler, &calls, async || {
            sandbox.ledger_total().await
        })
        .await;
        let (rows, calls) = (sandbox.ledger_total().await, calls.lock().unwrap());
        assert_eq!(
            BTreeSet::from_iter(&*calls).len(),
            usize::try_from(rows).unwrap()
        );
        assert!(
            calls.len() > usize::try_from(rows).unwrap(),
            "no crash came between a call and its result"
        );
    }
}

#[inbox_handler(consumer = "billing")]
async fn with_pool(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    pool: State<sqlx::PgPool>,
) -> sqlx::Result<()> {
    // It keeps the first connection, so that the second one is opened here.
    let (_first, mut second) = (pool.0.acquire().await?, pool.0.acquire().await?);
    sqlx::query("SELECT 1").execute(&mut *second).await?;
    Postgres::bill(tx, &order, id.as_str()).await
}

#[tokio::test]
async fn a_handler_may_use_the_tests_own_pool() {
    let sandbox = Postgres::fresh(4).await;
    let pool = sqlx::pool::PoolOptions::new().test_before_acquire(false);
    let pool = pool.connect_lazy_with((*sandbox.pool.connect_options()).clone());
    let inbox = TestInbox::start(&pool, |inbox| {
        inbox.register(with_pool::handler()).state(pool.clone())
    })
    .await;
    let rows = async || {
        sqlx::query_scalar("SELECT count(*) FROM ledger")
            .fetch_one(&pool)
            .await
    };
    inbox
        .checks(|n| order(&format!("m-{n}")), rows)
        .crash_at_each_fail_point()
        .await;
    sandbox.assert_balanced().await;
}

/// Fails the first time that any message runs, as when a client has yet to connect.
#[inbox_handler(consumer = "billing")]
async fn warming_up(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    calls: State<Calls>,
) -> Result<(), HandlerError> {
    if calls.0.lock().unwrap().pop().is_some() {
        return Err("not connected yet".into());
    }
    sqlx::query("INSERT INTO ledger (msg_id, account, amount) VALUES ($1, $2, 1)")
        .bind(id.as_str())
        .bind(order.account)
        .execute(tx)
        .await?;
    Ok(())
}

#[tokio::test]
async fn a_retry_of_the_first_message_is_not_mistaken_for_a_swallowed_error() {
    let (sandbox, calls) = (
        Postgres::fresh(4).await,
        Calls::new(Mutex::new(vec![String::new()])),
    );
    let inbox = TestInbox::start(&sandbox.pool, |inbox| {
        inbox
            .register(warming_up::handler())
            .state(Arc::clone(&calls))
    })
    .await;
    let rows = async || Ok(sandbox.count("ledger").await);
    assert_eq!(
        inbox
            .checks(|n| order(&format!("m-{n}")), rows)
            .swallowed_errors()
            .await,
        [""; 0]
    );
}
