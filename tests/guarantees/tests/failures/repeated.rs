//! A failure that hits every message costs few connections and log lines, and holds up no other message.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use inbox_guarantees::alerts::until_raised;
use inbox_guarantees::{
    BuilderExt as _, EventLog, OrderPlaced, Sandbox, TestDatabase as _, bill, eventually, order,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{HandlerError, InboxBuilder, MessageId, Tx, inbox_handler};
use sqlx::Postgres;
use sqlx::postgres::PgPoolOptions;

const MESSAGES: usize = 100;

#[inbox_handler(consumer = "billing")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    if id.as_str() != "other" {
        sqlx::query("SELECT currency FROM ledger")
            .execute(&mut *tx)
            .await?;
    }
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[inbox_handler(consumer = "billing")]
async fn reject(
    _order: OrderPlaced,
    _tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    Err(HandlerError::reject(format!("there is no order {id}")))
}

/// Returns an inbox, and the number of connections that it has opened.
fn counting_connections(sandbox: &Sandbox<Postgres>) -> (InboxBuilder<Postgres>, Arc<AtomicUsize>) {
    let opened = Arc::<AtomicUsize>::default();
    let counter = Arc::clone(&opened);
    let pool = PgPoolOptions::new().after_connect(move |_, _| {
        counter.fetch_add(1, Relaxed);
        Box::pin(async { Ok(()) })
    });
    let options = Clone::clone(&*sandbox.pool.connect_options());
    (sandbox.inbox_on(pool.connect_lazy_with(options)), opened)
}

fn problems(log: &EventLog) -> usize {
    let is_problem = |line: &&str| line.contains("WARN") || line.contains("ERROR");
    log.text().lines().filter(is_problem).count()
}

#[tokio::test]
async fn a_forgotten_migration_parks_its_messages_until_it_has_run() {
    let (log, _guard) = EventLog::of_thread();
    let sandbox = Postgres::fresh(10).await;
    let (inbox, opened) = counting_connections(&sandbox);
    let running = inbox.register(charge::handler()).fast_polls().start().await;
    (0..MESSAGES).for_each(|n| sandbox.publish(order(&format!("m-{n}"))));
    sandbox.publish(order("other"));
    let is_parked = || async { sandbox.count("inbox_messages").await == MESSAGES as i64 };
    eventually("every message to be parked", is_parked).await;
    sandbox.until_acked().await;
    assert_eq!(sandbox.ledger().await, ["other"]);
    until_raised(&running.monitor(), AlertKind::SchemaMismatch).await;
    assert!(opened.load(Relaxed) < MESSAGES / 2, "{opened:?}");
    assert!(problems(&log) < MESSAGES / 2, "{}", log.text());

    sandbox.run("ALTER TABLE ledger ADD currency text").await;
    let (messages, all) = (
        sandbox.admin().await.messages(),
        Filter::new().all_consumers(),
    );
    messages.retry_now(&all, drop).await.unwrap();
    sandbox.until_count(MESSAGES as i64 + 1, "ledger").await;
    running.stop().await;
    sandbox.assert_balanced().await;
}

#[tokio::test]
async fn a_claim_that_keeps_failing_keeps_its_connections() {
    let sandbox = Postgres::fresh(10).await;
    let (inbox, opened) = counting_connections(&sandbox);
    let running = inbox.register(charge::handler()).start().await;
    // A sequence counts the tries, because a rollback does not undo it.
    let broken = "CREATE SEQUENCE tries;
        CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql
            AS $$ BEGIN PERFORM nextval('tries'); RAISE undefined_column; END $$;
        CREATE TRIGGER fail BEFORE INSERT ON inbox_processed_messages FOR EACH ROW EXECUTE FUNCTION fail()";
    sandbox.run(broken).await;
    (0..MESSAGES).for_each(|n| sandbox.publish(order(&format!("m-{n}"))));
    sandbox
        .until_count(1, &format!("tries WHERE last_value >= {MESSAGES}"))
        .await;
    assert!(opened.load(Relaxed) < MESSAGES / 2, "{opened:?}");
    running.stop().await;
}

#[tokio::test]
async fn dead_letters_with_one_cause_are_logged_a_few_times() {
    let (log, _guard) = EventLog::of_thread();
    let sandbox = Postgres::fresh(10).await;
    let running = sandbox.inbox().register(reject::handler()).start().await;
    (0..MESSAGES).for_each(|n| sandbox.publish(order(&format!("m-{n}"))));
    sandbox
        .until_count(MESSAGES as i64, "inbox_dead_letters")
        .await;
    running.stop().await;
    assert!(
        (1..MESSAGES / 2).contains(&problems(&log)),
        "{}",
        log.text()
    );
}
